"""Ranks that share a memory limit. The files in memory are real; the limit only counts them."""

import os
from pathlib import Path

import numpy as np
import pytest
import torch

from runtime import CheckpointError, CheckpointManager
from runtime.base import syscalls
from runtime.base.tensors.sizes import estimate_bytes
from runtime.processes import cgroups
from runtime.transport import staging
from tests.unit.checkpoint.saves import save

MIB = 1 << 20


class Limit:
    """A cgroup of 16 MiB, and the files that it is charged for."""

    folder = Path("/sys/fs/cgroup/job")
    size = 16 * MIB

    def __init__(self):
        self.files = []

    def make_file(self):
        self.files.append(syscalls.memfd_create("test"))
        return self.files[-1]

    def measure_room(self, free_swap):
        return self.size - sum(os.fstat(fd).st_blocks * 512 for fd in self.files)


@pytest.fixture
def limit(monkeypatch):
    limit = Limit()
    monkeypatch.setattr(cgroups, "find_memory_limits", lambda: [limit])
    monkeypatch.setattr(staging, "_ALLOCATION_STEP_BYTES", MIB)
    monkeypatch.setattr(staging, "_WRITER_PROCESS_BYTES", 0)
    yield limit
    for fd in limit.files:
        os.close(fd)


def test_a_large_rank_and_a_late_rank_get_more_than_their_share_while_it_fits(limit):
    staging.reserve(limit.make_file(), 9 * MIB, local_ranks=3)
    staging.reserve(limit.make_file(), 4 * MIB, local_ranks=3)
    with pytest.raises(OSError, match=r"needs 4 MiB .* 1 MiB are free .* each of the 3 ranks"):
        staging.reserve(limit.make_file(), 4 * MIB, local_ranks=3)


def test_a_rank_gives_up_when_another_takes_the_room_meanwhile(limit, monkeypatch):
    ours = limit.make_file()
    theirs = limit.make_file()
    allocate = staging.allocate_pages

    def allocate_in_both(fd, start, size):
        allocate(fd, start, size)
        allocate(theirs, start, size)

    monkeypatch.setattr(staging, "allocate_pages", allocate_in_both)
    with pytest.raises(OSError, match="needs 10 MiB"):
        staging.reserve(ours, 10 * MIB, local_ranks=2)
    assert limit.measure_room(0) > 0


def test_a_save_above_the_limit_is_refused_and_names_it(limit, tmp_path):
    with pytest.raises(CheckpointError, match=r"limit of 16 MiB \(cgroup /sys/fs/cgroup/job\)"):
        CheckpointManager(tmp_path).save(np.zeros(20 * MIB, np.uint8), 1)


@pytest.mark.parametrize(("rows", "warns"), [(1024, False), (2048, True)])
def test_a_first_restore_warns_if_the_trained_state_will_not_fit(
    limit, tmp_path, caplog, monkeypatch, rows, warns
):
    monkeypatch.setattr(staging, "_measure_own_copies", lambda: 0)  # Those of other tests.
    model = torch.nn.Embedding(rows, 1024)
    state = {"model": model, "optimizer": torch.optim.AdamW(model.parameters())}
    with pytest.raises(FileNotFoundError):
        CheckpointManager(tmp_path).restore(state)
    assert len(caplog.messages) == warns
    assert ("needs 24 MiB of memory, and 16 MiB are free within the limit" in caplog.text) == warns


def test_a_program_that_only_reads_is_not_warned(limit, tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(staging, "_measure_own_copies", lambda: 0)
    state = {"w": torch.ones(100)}
    save(tmp_path, state)
    limit.size = 1
    CheckpointManager(tmp_path).restore(state)
    assert not caplog.messages


def test_the_estimate_counts_tied_weights_once_and_follows_a_cast():
    weight = torch.ones(100)
    state = {"a": weight, "b": weight.detach(), "c": [np.ones(10, np.uint8)], "step": 3}
    assert estimate_bytes(state) == 410
    assert estimate_bytes(state, torch.bfloat16) == 210


def test_a_rank_releases_no_more_because_another_begins_to_take_its_room(limit, monkeypatch):
    optional, theirs, ours = (limit.make_file() for _ in range(3))
    staging.allocate_pages(optional, 0, 10 * MIB)
    allocate = staging.allocate_pages
    requests = []

    def release(missing, owner):
        requests.append(missing)
        os.ftruncate(optional, 0)
        allocate(theirs, 0, 8 * MIB)
        return len(requests) == 1

    def allocate_while_the_other_gives_way(fd, start, size):
        allocate(fd, start, size)
        os.ftruncate(theirs, 0)

    monkeypatch.setattr(staging, "releasers", [release])
    monkeypatch.setattr(staging, "_measure_own_copies", lambda: os.fstat(optional).st_size)
    monkeypatch.setattr(staging, "allocate_pages", allocate_while_the_other_gives_way)
    staging.reserve(ours, 10 * MIB, local_ranks=2)
    assert requests == [5 * MIB]
