"""Restore an optimizer's state beside its parameter, and sharded like it."""

import pytest
import torch
from torch.distributed.tensor import DTensor, Replicate, Shard

from runtime import CheckpointManager
from runtime.checkpoint.restore.optimizers import _find_matching_state_dim
from tests.unit.checkpoint.restore.restores import mesh
from tests.unit.checkpoint.saves import save

__all__ = ["mesh"]  # These are fixtures.


@pytest.mark.parametrize(
    ("dim", "parameter", "state", "split_dims", "expected"),
    [
        (1, [4, 4], [4, 4], [0, 1], 1),
        (0, [4, 6], [4, 1], [0], 0),
        (1, [4, 6], [4, 1], [0], None),
        (1, [4, 6], [6], [0], 0),
        (0, [4, 6], [6], [0], None),
        (0, [4, 6], [24], [0], 0),
    ],
)
def test_factored_and_flat_states_follow_their_parameter(
    dim, parameter, state, split_dims, expected
):
    assert _find_matching_state_dim(dim, parameter, state, split_dims) == expected


def test_a_new_optimizer_gets_its_state_sharded_as_it_was(tmp_path, mesh):
    def shard(shape, placement):
        return DTensor.from_local(torch.rand(shape), mesh, [placement])

    model = torch.nn.ParameterList([shard((4, 6), Shard(0))])
    (parameter,) = model
    sharded = {
        "momentum_buffer": shard((4, 6), Shard(0)),
        "rows": shard((4, 1), Shard(0)),
        "columns": shard((1, 6), Replicate()),
    }
    plain = {"step": torch.tensor(3.0), "norms": torch.rand(2), "scale": torch.rand(1)}
    saved = torch.optim.SGD([parameter])
    saved.state[parameter] = sharded | plain
    assert not save(tmp_path, {"model": model, "optimizer": saved})

    optimizer = torch.optim.SGD([parameter])
    # The second restore finds the state that the first has made.
    for _ in range(2):
        CheckpointManager(tmp_path).restore({"model": model, "optimizer": optimizer})
        state = optimizer.state[parameter]
        for name, tensor in sharded.items():
            assert state[name].placements == tensor.placements
            assert state[name].to_local().equal(tensor.to_local())
            assert not state[name].requires_grad
        for name, tensor in plain.items():
            assert type(state[name]) is torch.Tensor
            assert state[name].equal(tensor)


def test_a_pipeline_stage_finds_its_weights_and_moments_on_another_rank(tmp_path):
    def make_stage(name, value):
        model = torch.nn.ParameterDict({name: torch.full([2], value)})
        optimizer = torch.optim.SGD(model.parameters())
        optimizer.state[model[name]] = {"momentum_buffer": torch.full([2], -value)}
        return {"model": model, "optimizer": optimizer}

    assert not save(tmp_path, make_stage("first", 1.0), make_stage("last", 2.0))
    state = CheckpointManager(tmp_path).restore(make_stage("last", 0.0))
    weight = state["model"]["last"]
    assert weight.tolist() == [2, 2]
    assert state["optimizer"].state[weight]["momentum_buffer"].tolist() == [-2, -2]
