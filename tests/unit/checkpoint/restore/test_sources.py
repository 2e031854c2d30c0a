"""Whose values a rank gets if pipeline stages have the same names."""

import pytest
import torch

from runtime import CheckpointError
from runtime.base.tensors.local_shards import LocalShard, label_ranks
from runtime.checkpoint.format import manifests
from runtime.checkpoint.format.index import open_node
from runtime.checkpoint.format.saved import SavedStep
from runtime.checkpoint.restore.restoring import StateRestorer
from runtime.storage.folder import FolderStore
from tests.unit.checkpoint.test_writer import save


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
    reader = StateRestorer(store, manifests.read(store, 1), rank, world)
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
def test_ranks_that_can_have_stayed_get_their_own_values_with_a_warning(tmp_path, values, caplog):
    save_meshes(tmp_path, values)
    assert [restore_value(tmp_path, rank, 4) for rank in range(4)] == [1, 1, 2, 2]
    assert "saved different values as state['w']" in caplog.text


@pytest.mark.parametrize("values", [[1, 2], [1, 1, 1, 2, 2, 2], [1, 2, 1, 2]])
def test_stages_that_only_their_meshes_tell_apart_warn_on_the_same_ranks(tmp_path, values, caplog):
    save_meshes(tmp_path, values)
    world = 2 * len(values)
    for rank in range(world):
        caplog.clear()
        assert restore_value(tmp_path, rank, world) == values[rank // 2]
        assert "wrong if it runs another stage now" in caplog.text


def test_replicas_on_meshes_of_their_own_give_no_warning(tmp_path, caplog):
    assert not save(tmp_path, *({"w": make_shard(rank, rank % 2)} for rank in range(6)))
    assert [restore_value(tmp_path, rank, 6) for rank in range(6)] == [0, 1] * 3
    assert not caplog.text


def restore_all(folder, rank, world):
    store = FolderStore(str(folder))
    return StateRestorer(store, manifests.read(store, 1), rank, world).restore(None)


def test_only_stages_without_a_name_of_their_own_warn(tmp_path, caplog):
    names_by_stage = [["embedding"], ["w"], ["w"], ["w", "head"]]
    states = [
        {"model": {name: make_shard(rank, rank) for name in names_by_stage[rank // 2]}}
        for rank in range(8)
    ]
    assert not save(tmp_path, *states)
    for rank in range(8):
        caplog.clear()
        restore_all(tmp_path, rank, 8)
        assert bool(caplog.text) == (rank // 2 in (1, 2))


def test_a_mesh_of_all_ranks_is_not_searched_for_stages(tmp_path, monkeypatch):
    shards = [make_shard(rank, rank)._replace(mesh=label_ranks([0, 1])) for rank in range(2)]
    assert not save(tmp_path, *({"w": shard} for shard in shards))
    monkeypatch.delattr(SavedStep, "read_leaves")
    assert restore_all(tmp_path, 1, 2)["w"].tolist() == [0, 1]


@pytest.mark.parametrize(("differing", "warns"), [("matrix", True), ("vector", False)])
def test_small_plain_matrices_that_differ_warn_on_fewer_ranks(tmp_path, caplog, differing, warns):
    first = {"matrix": torch.ones(2, 2), "vector": torch.ones(2)}
    second = first | {differing: first[differing] * 2}
    assert not save(tmp_path, {"model": first}, {"model": second})
    restore_all(tmp_path, 0, 1)
    assert ("plain tensors in state['model'] differ" in caplog.text) == warns
