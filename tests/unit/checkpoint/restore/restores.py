"""Restore what a test has saved, and make the models and meshes for that."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.testing._internal.distributed.fake_pg import FakeStore

from runtime import CheckpointError, CheckpointManager
from runtime.calls.identity import RankIdentity
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.per_rank import counters, generators
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.saves import save


@pytest.fixture
def mesh():
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=1)
    yield init_device_mesh("cpu", (1,))
    dist.destroy_process_group()


@pytest.fixture
def round_trip(tmp_path):
    def save_and_restore(saved, target):
        assert not save(tmp_path, saved)
        return CheckpointManager(tmp_path).restore(target)

    return save_and_restore


@pytest.fixture
def assert_refused(round_trip):
    """Assert that restoring `saved` into `target` is refused before an earlier entry changes."""

    def check(saved, target, words):
        first = torch.zeros(1)
        with pytest.raises(CheckpointError, match=words):
            round_trip({"first": torch.ones(1), **saved}, {"first": first, **target})
        assert not first.any()

    return check


def make_layers():
    return torch.nn.Sequential(*(torch.nn.Linear(2, 2, bias=False) for _ in range(3)))


def make_trainer(*groups, kind=torch.optim.AdamW, is_named=False):
    """Return a model, and an optimizer with groups of the layers that have these numbers."""
    model = make_layers()

    def select(number):
        weight = model[number].weight
        return (f"{number}.weight", weight) if is_named else weight

    optimizer = kind([{"params": list(map(select, group))} for group in groups])
    return {"model": model, "optimizer": optimizer}


def restore(folder, target, rank=0, world=1):
    store = FolderStore(str(folder))
    return StateRestorer(SavedStep(store, manifests.read(store, 1)), rank, world).restore(target)


@pytest.fixture
def play_rank(monkeypatch):
    def play(rank, world):
        for module in (counters, generators):
            monkeypatch.setattr(module, "identify_rank", lambda: RankIdentity(rank, world))

    return play
