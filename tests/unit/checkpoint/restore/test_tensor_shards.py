"""`TensorShard`s are saved as parts of whole tensors, which any other layout can read."""

import random

import pytest
import torch
from safetensors.torch import load_file

from runtime import CheckpointError, CheckpointManager, MisuseError, TensorShard
from runtime.checkpoint.snapshot import Snapshot
from tests.unit.checkpoint.restore.restores import restore
from tests.unit.checkpoint.saves import save

MATRIX = torch.arange(24.0).view(4, 6)
MODEL = {}
for layer in range(4):
    MODEL[f"{layer}.sharded"] = MATRIX + 100 * layer
    MODEL[f"{layer}.plain"] = torch.full((128, 128), layer + 1.0)


def cut_rows(start, end, whole=MATRIX):
    return TensorShard(whole[start:end].clone(), (start, 0), whole.shape)


def draw_layout(generator):
    """Return the ranks' copies of `MODEL`, with random stages, shards and replicas."""
    stages = generator.choice([1, 2, 4])
    holders = generator.choice([1, 2, 3])
    dim = generator.randrange(2)
    ranks = []
    for stage in list(range(stages)) * generator.choice([1, 2]):
        for holder in range(holders):
            weights = {}
            for layer in range(stage, 4, stages):
                whole = MODEL[f"{layer}.sharded"].clone()
                shards = [
                    TensorShard(whole.narrow(dim, at, 1), (0, at) if dim else (at, 0), whole.shape)
                    for at in range(holder, whole.shape[dim], holders)
                ]
                generator.shuffle(shards)
                weights[f"{layer}.sharded"] = shards
                weights[f"{layer}.plain"] = MODEL[f"{layer}.plain"].clone()
            ranks.append(weights)
    generator.shuffle(ranks)
    return ranks


def list_memory(weights):
    tensors = []
    for value in weights.values():
        tensors += [shard.local for shard in value] if isinstance(value, list) else [value]
    return tensors


@pytest.mark.parametrize("seed", range(12))
def test_any_layout_restores_and_exports_what_another_has_saved(tmp_path, seed, caplog):
    generator = random.Random(seed)
    key = generator.choice(["model", None])
    assert not save(tmp_path, *({key: own} if key else own for own in draw_layout(generator)))

    ranks = draw_layout(generator)
    for rank, weights in enumerate(ranks):
        expected = [tensor.clone() for tensor in list_memory(weights)]
        for tensor in list_memory(weights):
            tensor.zero_()
        restore(tmp_path, {key: weights} if key else weights, rank, len(ranks))
        torch.testing.assert_close(list_memory(weights), expected, rtol=0, atol=0)

    CheckpointManager(tmp_path).export(tmp_path / "model", key=key)
    exported = load_file(tmp_path / "model/model.safetensors")
    torch.testing.assert_close(exported, MODEL, rtol=0, atol=0)
    assert not caplog.text


def test_nested_dicts_are_found_on_other_stages(tmp_path):
    stages = [{"moments": {layer: {"mean": cut_rows(0, 4, MATRIX + layer)}}} for layer in (0, 1)]
    assert not save(tmp_path, *stages)
    moments = {1: {"mean": cut_rows(1, 3)}}
    restore(tmp_path, {"moments": moments})
    assert list(moments) == [1]
    assert torch.equal(moments[1]["mean"].local, MATRIX[1:3] + 1)


def test_an_object_gets_its_shards_filled_and_its_other_entries(tmp_path):
    class Owner:
        def __init__(self, **state):
            self.state = state

        def state_dict(self):
            return self.state

        def load_state_dict(self, state):
            self.state = state

    assert not save(tmp_path, *(Owner(w=cut_rows(row, row + 2), count=7) for row in (0, 2)))
    owner = restore(tmp_path, Owner(w=cut_rows(1, 4, -MATRIX)))
    assert torch.equal(owner.state["w"].local, MATRIX[1:])
    assert owner.state["count"] == 7


def test_plain_tensors_and_shards_fill_each_other(tmp_path):
    halves = [cut_rows(0, 2), cut_rows(2, 2), cut_rows(2, 4)]
    assert not save(tmp_path, *({"sharded": half, "plain": MATRIX} for half in halves))
    state = restore(tmp_path, {"sharded": -MATRIX, "plain": cut_rows(1, 2, -MATRIX)})
    assert torch.equal(state["sharded"], MATRIX)
    assert torch.equal(state["plain"].local, MATRIX[1:2])


def test_shards_that_make_up_the_tensor_need_no_other_rank():
    assert Snapshot({"w": [cut_rows(0, 1), cut_rows(1, 4)]}).first_partial_tensor is None
    assert Snapshot({"w": [cut_rows(0, 1), cut_rows(2, 4)]}).first_partial_tensor == ("w",)


@pytest.mark.parametrize(
    ("second", "message"),
    [
        (cut_rows(3, 4), "no shard has element [2, 0]"),
        (cut_rows(0, 2), "no shard has element [2, 0]"),
        (cut_rows(1, 4), "overlap at element [1, 0]"),
        (TensorShard(MATRIX[2:], (2, 0), (5, 6)), "check its offset and shape"),
    ],
)
def test_gaps_and_overlaps_between_ranks_fail_the_save(tmp_path, second, message):
    assert message in str(save(tmp_path, {"w": cut_rows(0, 2)}, {"w": second}))


def make_freed_shard():
    shard = cut_rows(0, 4)
    shard.local.untyped_storage().resize_(0)
    return shard


@pytest.mark.parametrize(
    ("make_value", "message"),
    [
        (lambda: TensorShard(MATRIX, (1, 0), (4, 6)), "does not fit"),
        (lambda: [cut_rows(0, 3), cut_rows(2, 4)], "several TensorShards"),
        (make_freed_shard, "has no memory"),
    ],
)
def test_wrong_shards_are_refused_by_save_and_restore(tmp_path, make_value, message):
    with pytest.raises(MisuseError, match=message):
        Snapshot({"w": make_value()})
    assert not save(tmp_path, {"w": MATRIX})
    with pytest.raises(MisuseError, match=message):
        restore(tmp_path, {"w": make_value()})


@pytest.mark.parametrize(
    ("saved", "message"),
    [({"w": MATRIX[:2]}, r"shape \[2, 6\]"), ({"w": [1]}, "saved as list"), ({}, "without 'w'")],
)
def test_a_misfit_is_refused_before_anything_changes(tmp_path, saved, message):
    assert not save(tmp_path, {"model": {"first": -MATRIX, **saved}})
    weights = {"first": cut_rows(0, 4), "w": [cut_rows(0, 2)]}
    with pytest.raises(CheckpointError, match=message):
        restore(tmp_path, {"model": weights})
    assert torch.equal(weights["first"].local, MATRIX)


def test_stages_with_the_same_names_are_not_taken_for_replicas(tmp_path):
    shards = [cut_rows(row, row + 2, MATRIX + stage) for stage in (0, 1) for row in (0, 2)]
    assert not save(tmp_path, *({"w": shard} for shard in shards))
    assert torch.equal(restore(tmp_path, {"w": cut_rows(2, 4)}, 3, 4)["w"].local, shards[3].local)
    with pytest.raises(CheckpointError, match="names of their own"):
        restore(tmp_path, {"w": cut_rows(0, 2)}, 0, 2)
    with pytest.raises(CheckpointError, match="names in the whole model"):
        CheckpointManager(tmp_path).export(tmp_path / "model")


def test_an_optimizer_is_refused_if_its_parameter_is_another_shard_now(tmp_path):
    def make_state(row):
        shard = cut_rows(row, row + 2)
        return {"w": shard, "optimizer": torch.optim.Adam([shard.local])}

    assert not save(tmp_path, make_state(0), make_state(2))
    restore(tmp_path, make_state(0), 0, 2)
    with pytest.raises(CheckpointError, match="in its place"):
        restore(tmp_path, make_state(2), 0, 2)
