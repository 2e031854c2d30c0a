"""Restore wrapped optimizers, the parameters of wrapped modules, and layers of 4 bits."""

import copy

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.tensor import Shard, distribute_tensor

from runtime import CheckpointError, CheckpointManager
from runtime.base.logs import warn_once
from tests.unit.checkpoint.restore.restores import mesh  # noqa: F401

pytestmark = pytest.mark.usefixtures("writer_on_thread")


@pytest.fixture
def checkpoints(tmp_path):
    warn_once.cache_clear()
    return CheckpointManager(tmp_path)


class Combined:
    def __init__(self, *parts):
        self.parts = parts

    def state_dict(self):
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state):
        for part, saved in zip(self.parts, state["parts"], strict=True):
            part.load_state_dict(saved)


class CombinedOptimizer(Combined, torch.optim.Optimizer):
    def __init__(self, *parts):
        self.parts = parts
        groups = [group for part in parts for group in part.param_groups]
        torch.optim.Optimizer.__init__(self, groups, {})


class Copying(Combined):
    def state_dict(self):
        return copy.deepcopy(super().state_dict())


def build_sharded(kind, device_mesh):
    weights = [
        distribute_tensor(torch.ones(4, 4), device_mesh, [Shard(dim)]).requires_grad_()
        for dim in (0, 1)
    ]
    parts = torch.optim.SGD(weights[:1], momentum=0.9), torch.optim.AdamW(weights[1:])
    return {"weights": weights, "optimizer": kind(*parts)}


def train(state):
    for weight, part in zip(state["weights"], state["optimizer"].parts, strict=True):
        weight.grad = weight.detach().square()
        part.step()
    return [weight.to_local().tolist() for weight in state["weights"]]


@pytest.mark.parametrize("kind", [Combined, CombinedOptimizer])
def test_wrapped_optimizers_get_sharded_moments(checkpoints, caplog, mesh, kind):  # noqa: F811
    first, second = build_sharded(kind, mesh), build_sharded(kind, mesh)
    train(first)
    checkpoints.save(first, 1)
    for _ in range(2):  # The second time, the moments exist.
        checkpoints.restore(second)
        trained = train(second)
    assert trained == train(first)
    assert not caplog.messages


def test_torch_refuses_a_step_with_the_whole_moments_of_a_hidden_optimizer(checkpoints, mesh):  # noqa: F811
    state = build_sharded(Copying, mesh)
    train(state)
    checkpoints.save(state, 1).committed.result()
    restored = checkpoints.restore(build_sharded(Copying, mesh))
    with pytest.raises(RuntimeError, match="DTensor"):
        train(restored)


@pytest.mark.parametrize("is_saved_wrapped", [False, True])
def test_trained_parameters_fit_with_and_without_wrappers(checkpoints, caplog, is_saved_wrapped):
    def build(is_wrapped):
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        if is_wrapped:
            model[1] = checkpoint_wrapper(model[1])
            model = torch.nn.DataParallel(model)
        trained = dict(model.named_parameters())
        return {"trained": trained, "optimizer": torch.optim.AdamW(trained.values())}

    first, second = build(is_saved_wrapped), build(not is_saved_wrapped)
    names = list(second["trained"])
    checkpoints.save(first, 1)
    checkpoints.restore(second)
    assert list(second["trained"]) == names
    assert all(map(torch.equal, first["trained"].values(), second["trained"].values()))
    assert not caplog.messages


class Quantized(torch.nn.Linear):
    """Lists its scales and a copy of its settings, and loads neither, as bitsandbytes does."""

    def __init__(self, offset):
        super().__init__(2, 2)
        self.scales = torch.rand(2)
        self.offset = offset

    def _save_to_state_dict(self, destination, prefix, keep_vars):
        super()._save_to_state_dict(destination, prefix, keep_vars)
        destination[f"{prefix}weight.absmax"] = self.scales
        destination[f"{prefix}weight.quant_state"] = torch.tensor(self.offset)


def test_a_layer_need_not_load_what_it_already_has(checkpoints):
    first, second = (torch.nn.Sequential(Quantized(offset=1)) for _ in range(2))
    checkpoints.save(first, 1)
    checkpoints.restore(second)
    torch.testing.assert_close(second.state_dict(), first.state_dict(), atol=0, rtol=0)

    with pytest.raises(CheckpointError, match=r"does not load 0\.weight\.quant_state") as raised:
        checkpoints.restore(torch.nn.Sequential(Quantized(offset=2)))
    assert raised.value.__notes__ == ["raised while loading the saved dict into state"]
