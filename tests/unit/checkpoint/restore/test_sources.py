"""Whose values a rank gets if pipeline stages have the same names."""

import pytest
import torch

from runtime import CheckpointError
from runtime.base.tensors.local_shards import LocalShard
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.index import open_node
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.saves import save


def make_shard(rank, value):
    """Return a rank's half of a vector. Each two neighbours are a tensor-parallel mesh."""
    local = torch.tensor([float(value)])
    return LocalShard(local, offset=[rank % 2], shape=[2], mesh=f"mesh {rank // 2}", split=[0])


def save_meshes(folder, values):
    """Save a vector from each mesh, which is filled with its item of `values`."""
    states = [{"w": make_shard(rank, values[rank // 2])} for rank in range(2 * len(values))]
    assert not save(folder, *states)


def restore_value(folder, rank, world):
    store = FolderStore(str(folder))
    reader = StateRestorer(SavedStep(store, manifests.read(store, 1)), rank, world)
    node = open_node(reader.tree)[1]["w"]
    shard = make_shard(rank, 0)
    reader.fill(shard, node["tensor"], ("w",))
    reader.fetch()
    return shard.local.item()


@pytest.mark.parametrize(("values", "world"), [([1, 1, 2, 2], 4), ([1, 1, 1, 2, 2, 2], 8)])
def test_stages_that_must_have_moved_are_refused_on_every_rank(tmp_path, values, world):
    save_meshes(tmp_path, values)
    for rank in range(world):
        with pytest.raises(CheckpointError, match="give each stage's tensors names of their own"):
            restore_value(tmp_path, rank, world)


@pytest.mark.parametrize("values", [[1, 2, 1, 2], [1, 2, 3, 4]], ids=["stages", "replicas"])
def test_ranks_that_can_have_stayed_get_their_own_values(tmp_path, values):
    save_meshes(tmp_path, values)
    assert [restore_value(tmp_path, rank, 4) for rank in range(4)] == [1, 1, 2, 2]


@pytest.mark.parametrize("values", [[1, 2], [1, 1, 1, 2, 2, 2], [1, 2, 1, 2]])
def test_stages_that_only_their_meshes_tell_apart_stay_on_their_ranks(tmp_path, values):
    save_meshes(tmp_path, values)
    world = 2 * len(values)
    for rank in range(world):
        assert restore_value(tmp_path, rank, world) == values[rank // 2]
