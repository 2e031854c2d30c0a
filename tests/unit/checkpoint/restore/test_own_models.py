"""Models and objects that resume with `torch.load` resume here too, bit for bit.

Each test compares a resumed run with the one that was not interrupted.
"""

import copy
from collections import OrderedDict

import pytest
import torch
from torch import nn
from torch.ao import quantization
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from runtime import CheckpointError
from runtime.checkpoint import snapshot
from runtime.checkpoint.format.index import DIM_ORDER, IS_PARAMETER, REQUIRES_GRAD
from runtime.checkpoint.snapshot import Snapshot
from runtime.errors import MisuseError
from tests.unit.checkpoint.restore.restores import restore
from tests.unit.checkpoint.saves import save


@pytest.fixture(params=["new step", "step of 0.30.0"])
def any_release(request, monkeypatch):
    """Run a test a second time, with the keys that 0.30.0 did not write hidden from the restore."""
    if request.param != "new step":
        for key in (DIM_ORDER, IS_PARAMETER, REQUIRES_GRAD):
            monkeypatch.setattr(snapshot, key.upper(), f"hidden {key}")


def train(model, optimizer, shape, first_step):
    for step in range(first_step, first_step + 2):
        torch.manual_seed(step)
        optimizer.zero_grad()
        model(torch.randn(shape)).sin().sum().backward()
        optimizer.step()


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


def check_resume(folder, model, resumed, shape, make_optimizer=torch.optim.Adam):
    """Save `model` after two steps, and check that `resumed` takes the same further steps."""
    optimizer = make_optimizer(model.parameters())
    train(model, optimizer, shape, 0)
    assert not save(folder, {"optimizer": optimizer, "model": model})
    train(model, optimizer, shape, 2)

    new_optimizer = make_optimizer(resumed.parameters())
    restore(folder, {"optimizer": new_optimizer, "model": resumed})
    train(resumed, new_optimizer, shape, 2)
    assert_equal(dict(resumed.state_dict()), dict(model.state_dict()))


# Memory layouts

IMAGES = (2, 3, 4, 4)


def make_convolution(memory_format=torch.channels_last):
    return nn.Conv2d(3, 4, 2).to(memory_format=memory_format)


def make_fused_adam(parameters):
    return torch.optim.AdamW(parameters, amsgrad=True, fused=True)


def make_fused_adagrad(parameters):
    return torch.optim.Adagrad(parameters, fused=True)


class OwnAdam(torch.optim.AdamW):
    def __init__(self, parameters):
        super().__init__(parameters, fused=True)


class Wrapper:
    """Has an optimizer, as the agents of RL libraries do."""

    def __init__(self, parameters):
        self.inner = make_fused_adam(parameters)
        self.step = self.inner.step
        self.zero_grad = self.inner.zero_grad

    def state_dict(self):
        return {"inner": self.inner.state_dict()}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])


class FlatMomentum(torch.optim.Optimizer):
    """Keeps a row-major state, whatever the layout of its parameter."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            average = self.state[weight].setdefault("exp_avg", torch.zeros(weight.shape))
            average.view(-1).lerp_(weight.grad.flatten(), 0.1)
            weight.sub_(average)


class MomentumLikeWeights(torch.optim.Optimizer):
    """Pairs elements by their addresses, as the fused optimizers of other libraries do."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            average = self.state[weight].setdefault("average", torch.zeros_like(weight))
            assert average.stride() == weight.stride()
            weight.sub_(average.lerp_(weight.grad, 0.1))


@pytest.mark.usefixtures("any_release")
@pytest.mark.parametrize(
    "make_optimizer", [make_fused_adam, make_fused_adagrad, OwnAdam, Wrapper, FlatMomentum]
)
def test_a_model_in_channels_last_resumes(tmp_path, make_optimizer):
    check_resume(tmp_path, make_convolution(), make_convolution(), IMAGES, make_optimizer)


@pytest.mark.parametrize("make_optimizer", [make_fused_adam, MomentumLikeWeights])
def test_transposed_weights_resume(tmp_path, make_optimizer):
    models = [nn.Linear(3, 4), nn.Linear(3, 4)]
    for model in models:
        model.weight = nn.Parameter(torch.randn(3, 4).T)
    check_resume(tmp_path, *models, (2, 3), make_optimizer)


@pytest.mark.parametrize("make_optimizer", [make_fused_adam, Wrapper, MomentumLikeWeights])
def test_moments_follow_a_model_that_has_left_channels_last(tmp_path, make_optimizer):
    model = make_convolution()
    optimizer = make_optimizer(model.parameters())
    train(model, optimizer, IMAGES, 0)
    assert not save(tmp_path, {"model": model, "optimizer": optimizer})
    train(model, optimizer, IMAGES, 2)

    resumed = make_convolution(torch.contiguous_format)
    new_optimizer = make_optimizer(resumed.parameters())
    restore(tmp_path, {"model": resumed, "optimizer": new_optimizer})
    train(resumed, new_optimizer, IMAGES, 2)
    torch.testing.assert_close(resumed.weight, model.weight)


def test_without_a_target_only_the_state_of_an_optimizer_keeps_its_layout(tmp_path):
    model = make_convolution()
    optimizer = make_fused_adam(model.parameters())
    train(model, optimizer, IMAGES, 0)
    state = {"weights": dict(model.named_parameters()), "optimizer": optimizer.state_dict()}
    assert not save(tmp_path, state)

    restored = restore(tmp_path, None)
    moment = restored["optimizer"]["state"][0]["exp_avg"]
    assert moment.stride() == model.weight.stride()
    assert_equal(moment, optimizer.state[model.weight]["exp_avg"])
    assert restored["weights"]["weight"].is_contiguous()
    assert not restored["weights"]["weight"].requires_grad


# Modules


class Distiller(nn.Module):
    """Leaves its frozen teacher out of its state."""

    def __init__(self):
        super().__init__()
        self.student = nn.Linear(3, 3)
        self.teacher = nn.LayerNorm(3).requires_grad_(False)

    def forward(self, inputs):
        return self.student(inputs) - self.teacher(inputs)

    def state_dict(self, **options):
        whole = super().state_dict(**options)
        return {name: whole[name] for name in whole if name.startswith("student.")}


class Table(nn.Module):
    """Has grown by the time that it is saved, and grows likewise while it loads."""

    def __init__(self, rows):
        super().__init__()
        self.rows = nn.Parameter(torch.randn(rows, 3))
        self.register_buffer("scale", torch.rand(1) if rows > 2 else None)

    def forward(self, inputs):
        return inputs @ self.rows.T * self.scale

    def _load_from_state_dict(self, state, prefix, *others):
        self.rows.data = torch.empty_like(state[f"{prefix}rows"])
        self.scale = torch.empty(1)
        super()._load_from_state_dict(state, prefix, *others)


class Lenient(nn.Linear):
    def load_state_dict(self, state):
        return super().load_state_dict(state, strict=False)


class Interpolating(nn.Linear):
    def load_state_dict(self, state):
        weight = nn.functional.interpolate(state["weight"][None], self.in_features)[0]
        return super().load_state_dict(state | {"weight": weight})


class Renaming(nn.Linear):
    def __init__(self):
        super().__init__(3, 4, bias=False)
        self.offset = nn.Parameter(torch.ones(4))

    def load_state_dict(self, state):
        return super().load_state_dict({"weight": state["weight"], "offset": state["bias"]})


def test_lazy_layers_resume_with_their_optimizer(tmp_path):
    def make():
        return nn.Sequential(nn.LazyLinear(4), nn.LazyBatchNorm1d(), nn.Linear(4, 4))

    check_resume(tmp_path, make(), make(), (5, 3))


def test_a_module_that_filters_its_state_resumes(tmp_path):
    check_resume(tmp_path, Distiller(), Distiller(), (5, 3))


def test_a_module_that_grows_while_it_loads_resumes(tmp_path):
    check_resume(tmp_path, nn.Sequential(Table(9)), nn.Sequential(Table(2)), (5, 3))


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (Lenient(5, 4), r"of shape \[4, 3\], but is a tensor of shape \[4, 5\]"),
        (Lenient(3, 4, bias=False), "only in the checkpoint: bias"),
        (Renaming(), "missing in the checkpoint: offset; only in the checkpoint: bias"),
        (Interpolating(5, 4), r"of shape \[4, 3\], but is a tensor of shape \[4, 5\]"),
    ],
)
def test_a_module_that_does_not_grow_is_refused_and_stays_as_it_is(tmp_path, other, message):
    assert not save(tmp_path, nn.Linear(3, 4))
    before = copy.deepcopy(other.state_dict())
    with pytest.raises(CheckpointError, match=message):
        restore(tmp_path, other)
    assert_equal(other.state_dict(), before)


def test_a_weight_that_was_never_saved_is_missing_below_a_wrapper_too(tmp_path):
    class NewerLinear(nn.Linear):
        _version = 2

    assert not save(tmp_path, checkpoint_wrapper(nn.Linear(3, 4, bias=False)))
    with pytest.raises(RuntimeError, match="Missing key"):
        restore(tmp_path, checkpoint_wrapper(NewerLinear(3, 4)))


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
def test_observers_of_quantization_resume_below_activation_checkpointing(tmp_path):
    def make():
        block = nn.Sequential(nn.Linear(3, 4))
        block.qconfig = quantization.get_default_qat_qconfig("x86")
        return nn.Sequential(checkpoint_wrapper(quantization.prepare_qat(block)))

    check_resume(tmp_path, make(), make(), (5, 3))


# Other objects


class PointCloud:
    """Adopts the saved parameter by means of `adopt`, and makes a new optimizer for it."""

    def __init__(self, points, adopt=lambda saved: saved):
        self._adopt = adopt
        self._take(points)

    def _take(self, points):
        self.points = points
        is_trained = points is not None and points.requires_grad
        self.optimizer = make_fused_adam([points]) if is_trained else None

    def __call__(self, inputs):
        return inputs @ self.points

    def state_dict(self):
        moments = self.optimizer and self.optimizer.state_dict()
        return {"points": self.points, "tied": [self.points], "optimizer": moments}

    def load_state_dict(self, state):
        assert state["tied"][0] is state["points"]
        self._take(self._adopt(state["points"]))
        self.optimizer.load_state_dict(state["optimizer"])


def check_cloud(folder, resumed):
    cloud = PointCloud(nn.Parameter(torch.randn(9, 3).T))
    train(cloud, cloud.optimizer, (2, 3), 0)
    assert not save(folder, {"cloud": cloud})
    train(cloud, cloud.optimizer, (2, 3), 2)

    restore(folder, {"cloud": resumed})
    train(resumed, resumed.optimizer, (2, 3), 2)
    assert type(resumed.points) is nn.Parameter
    torch.testing.assert_close(resumed.points, cloud.points)
    return cloud


@pytest.mark.usefixtures("any_release")
@pytest.mark.parametrize("adopt", [lambda saved: saved, copy.deepcopy])
def test_an_adopted_parameter_is_trained_on(tmp_path, adopt):
    check_cloud(tmp_path, PointCloud(nn.Parameter(torch.randn(3, 4)), adopt))


def test_a_new_object_needs_no_parameter_of_its_own_and_gets_the_saved_layout(tmp_path):
    resumed = PointCloud(None)
    cloud = check_cloud(tmp_path, resumed)
    assert resumed.points.stride() == cloud.points.stride()
    assert_equal(resumed.points, cloud.points)


class Holder:
    def __init__(self, values):
        self.values = values
        self.average = values.detach().clone()

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]
        self.average.copy_(state["values"])


def test_a_copy_of_a_trained_tensor_gets_no_graph(tmp_path):
    assert not save(tmp_path, Holder(torch.ones(2, requires_grad=True)))
    restored = restore(tmp_path, Holder(torch.zeros(2)))
    assert restored.values.requires_grad
    assert not restored.average.requires_grad


def test_what_an_object_derives_from_its_own_parameter_has_a_graph(tmp_path):
    class Deriving(Holder):
        def load_state_dict(self, state):
            self.values.data.copy_(state["values"])
            self.scales = self.values.exp()

    assert not save(tmp_path, Holder(nn.Parameter(torch.ones(2))))
    assert restore(tmp_path, Deriving(nn.Parameter(torch.zeros(2)))).scales.requires_grad


def test_an_object_that_asks_for_gradients_gets_them_through_a_view(tmp_path):
    class Viewing(Holder):
        def load_state_dict(self, state):
            self.values = state["values"].requires_grad_()
            self.first = self.values[:1]

    assert not save(tmp_path, Holder(torch.ones(2, requires_grad=True)))
    restored = restore(tmp_path, Viewing(torch.zeros(2)))
    restored.first.sum().backward()
    assert restored.values.grad.tolist() == [1, 0]


def test_a_tensor_that_was_frozen_stays_so(tmp_path):
    assert not save(tmp_path, Holder(torch.ones(2)))
    restored = restore(tmp_path, Holder(nn.Parameter(torch.zeros(2))))
    assert type(restored.values) is torch.Tensor
    assert not restored.values.requires_grad


def test_metadata_may_hold_what_json_cannot_but_no_tensor(tmp_path):
    state = OrderedDict(reward=torch.ones(2))
    state._metadata = {"": {"device": torch.device("cpu")}}
    assert not save(tmp_path, {"memory": state})
    assert restore(tmp_path, None)["memory"]._metadata == state._metadata

    state._metadata = {"": {"mean": torch.ones(1)}}
    with pytest.raises(MisuseError, match=r"state\['memory'\] has a tensor or an array in its"):
        Snapshot({"memory": state})
