"""A restore reads a folder on threads only with more than two cores, as users' machines have."""

import os

import torch

from runtime import CheckpointManager
from runtime.checkpoint.format import blobs
from tests.unit.checkpoint.saves import save


def test_a_restore_with_many_cores_reads_on_threads_and_is_right(tmp_path, monkeypatch):
    generator = torch.Generator().manual_seed(0)
    state = {f"layer{n}": torch.rand(1024, 1024, generator=generator) for n in range(12)}
    save(tmp_path, state)

    thread_counts = []
    merge_on_threads = blobs.merge_on_threads

    def count_and_merge(readers):
        thread_counts.append(len(readers))
        return merge_on_threads(readers)

    monkeypatch.setattr(blobs, "merge_on_threads", count_and_merge)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(224)))
    restored = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
    CheckpointManager(tmp_path).restore(restored)
    assert max(thread_counts) > 1
    assert all(torch.equal(restored[name], state[name]) for name in state)
