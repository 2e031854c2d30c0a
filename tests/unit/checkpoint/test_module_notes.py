"""What a module knows and its state dict does not say reaches exports and restores."""

import gc
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from runtime import CheckpointManager
from runtime.base.logs import warn_once
from runtime.checkpoint import live_modules, manager, module_notes
from runtime.checkpoint.restore import unsaved_buffers
from runtime.cli import main
from tests.unit.checkpoint.test_writer import save

pytestmark = pytest.mark.usefixtures("writer_on_thread")


@pytest.fixture
def checkpoints(tmp_path, monkeypatch):
    warn_once.cache_clear()
    monkeypatch.setattr(manager, "_resumed_steps", {})
    monkeypatch.setattr(unsaved_buffers, "_suspects", {})
    monkeypatch.setattr(unsaved_buffers, "_copied_landmarks", set())
    monkeypatch.chdir(tmp_path)
    return CheckpointManager("saved")


class Layer(torch.nn.Module):
    def __init__(self, base):
        super().__init__()
        self.gate = torch.nn.Linear(4, 4, bias=False)
        self.experts = torch.nn.Linear(4, 4)
        self.norm = torch.nn.BatchNorm1d(4)
        self.norm.running_mean.normal_()
        frequencies = base ** -torch.linspace(0, 1, 16)
        angles = torch.outer(torch.arange(100.0), frequencies)
        self.register_buffer("inv_freq", frequencies, persistent=False)
        self.register_buffer("table", torch.polar(angles**0, angles), persistent=False)
        self.register_buffer("positions", torch.arange(9000), persistent=False)
        self.register_buffer("mask", torch.ones(1, 64, 64).tril().bool(), persistent=False)
        self.register_buffer("calls", torch.zeros(()), persistent=False)

    def forward(self, x):
        self.calls += 1
        return self.experts(self.gate(x))


class Holder:
    """Holds a model as the recipes of torch.distributed.checkpoint do."""

    def __init__(self, model):
        self.model = model

    def state_dict(self):
        return self.model.state_dict()

    def load_state_dict(self, state):
        self.model.load_state_dict(state)


def build(base=10_000.0):
    model = torch.nn.Sequential(Layer(base))
    model._keep_in_fp32_modules_strict = {"gate.weight"}
    model._keep_in_fp32_modules = {"experts.bias"}
    return model


def wrap(model):
    model[0].gate = checkpoint_wrapper(model[0].gate)
    return torch.nn.DataParallel(model)


FORMS = pytest.mark.parametrize(
    "form", [lambda model: model, wrap, Holder, torch.nn.Module.state_dict]
)


def list_float32(file):
    tensors = torch.load(file) if file.endswith(".pt") else load_file(file)
    return {name for name, tensor in tensors.items() if tensor.dtype == torch.float32}


@FORMS
def test_an_export_keeps_what_the_model_keeps_in_float32(checkpoints, caplog, form):
    model = build()
    checkpoints.save({"model": form(model)}, 1)
    checkpoints.export("out", key="model", dtype=torch.bfloat16)
    assert list_float32("out/model.safetensors") == {"0.gate.weight"}
    assert load_file("out/model.safetensors")["0.gate.weight"].equal(model[0].gate.weight)

    assert main(["ckpt", "export", "saved", "out.pt", "--key=model.0", "--dtype=float16"]) == 0
    assert list_float32("out.pt") == {"gate.weight", "experts.bias"}
    assert not caplog.messages


def test_a_tensor_that_is_tied_to_a_kept_one_is_kept(checkpoints):
    model = build()
    model[0].experts.weight = model[0].gate.weight
    checkpoints.save(model, 1)
    checkpoints.export("out.safetensors", dtype=torch.bfloat16)
    assert list_float32("out.safetensors") == {"0.gate.weight", "0.experts.weight"}


def test_an_export_names_only_the_rounded_buffers_of_routers(checkpoints, caplog):
    model = build()
    model[0].register_buffer("expert_bias", torch.rand(4))
    model[0].register_buffer("positional_encoding", torch.rand(4))
    checkpoints.save(model, 1)
    checkpoints.export("out", dtype=torch.bfloat16)
    (message,) = caplog.messages
    assert "has rounded state['0.expert_bias'] to bfloat16" in message


@pytest.mark.parametrize(
    ("others", "is_named"),
    [
        ({"0.experts.weight": torch.rand(4)}, True),
        ({"0.up.weight": torch.rand(4).bfloat16()}, True),
        ({"0.up.weight": torch.rand(4)}, False),
    ],
)
def test_an_export_of_an_earlier_step_names_likely_routers(checkpoints, caplog, others, is_named):
    assert not save(Path("saved").absolute(), {"0.gate.weight": torch.rand(4)} | others)
    checkpoints.export("out", dtype=torch.bfloat16)
    assert ("has rounded state['0.gate.weight'] to" in caplog.text) == is_named


def test_modules_are_noted_once(checkpoints, monkeypatch):
    model = build()
    checkpoints.save({"model": model}, 1)
    monkeypatch.delattr(module_notes, "encode_notes")
    checkpoints.save({"model": model}, 2)
    checkpoints.export("out", key="model", dtype=torch.bfloat16)
    assert list_float32("out/model.safetensors") == {"0.gate.weight"}


def train(model, optimizer):
    model(torch.ones(4)).sum().backward()
    optimizer.step()


def resume(checkpoints, model, form=lambda model: model):
    """Save a trained model, and restore it into `model`. Return the latter's optimizer."""
    first = build()
    optimizer = torch.optim.SGD(first.parameters())
    train(first, optimizer)
    checkpoints.save({"model": form(first), "optimizer": optimizer}, 1)
    optimizer = torch.optim.SGD(model.parameters())
    checkpoints.restore({"model": form(model), "optimizer": optimizer})
    return optimizer


@FORMS
@pytest.mark.parametrize(("device", "loads_weights"), [("meta", True), ("cpu", False)])
def test_empty_buffers_are_named_before_the_first_step(
    checkpoints, caplog, form, device, loads_weights
):
    model = build().to(device).to_empty(device="cpu")
    if loads_weights:
        model.load_state_dict(build().state_dict())
    for buffer in model.buffers():
        buffer.data.zero_()
    optimizer = resume(checkpoints, model, form)
    seen = []
    optimizer.register_step_pre_hook(lambda *_: seen.extend(caplog.messages))
    train(model, optimizer)
    message = seen[-1]
    assert "state['model'] has buffers" in message
    assert "0.inv_freq, 0.table, 0.positions and 1 more" in message


@pytest.mark.parametrize("garbage", [torch.nan, 1.0, -3e32, torch.linspace(-0.02, 0.02, 16)])
def test_an_evaluation_is_told_at_its_next_restore(checkpoints, caplog, garbage):
    checkpoints.save(build(), 1)
    model = build()
    model[0].inv_freq[:] = garbage
    checkpoints.restore(model)
    assert not caplog.messages
    del model  # At the exit, too, it may be gone.
    checkpoints.restore(build())
    assert "0.inv_freq" in caplog.text


def test_a_buffer_may_be_filled_after_the_restore(checkpoints, caplog):
    checkpoints.save(build(), 1)
    model = build()
    model[0].inv_freq.zero_()
    checkpoints.restore(model)
    model[0].inv_freq = build()[0].inv_freq
    unsaved_buffers.warn_of_suspects()
    assert not caplog.messages


def test_a_module_may_be_replaced_after_the_restore(checkpoints, caplog):
    checkpoints.save(build(), 1)
    model = build()
    model[0].inv_freq.zero_()
    checkpoints.restore(model)
    model[0] = build()[0]
    del model
    unsaved_buffers.warn_of_suspects()
    assert not caplog.messages


@pytest.mark.parametrize("fresh", [0.0, -torch.inf])
@pytest.mark.parametrize(
    "used",
    [
        torch.tensor(1.0),
        torch.tensor([9.0, 7, 4, 1]),
        torch.tensor([1.0, 0] * 8),
        torch.tensor([5.0, 3, 2] + [0] * 13),
        torch.randn(16, 16, generator=torch.Generator().manual_seed(0)),
    ],
)
def test_counters_and_caches_are_not_named(checkpoints, caplog, used, fresh):
    model = build()
    model[0].calls = used
    checkpoints.save(model, 1)
    model[0].calls = torch.full_like(used, fresh)
    checkpoints.restore(model)
    unsaved_buffers.warn_of_suspects()
    assert not caplog.messages


def test_the_module_of_copied_weights_is_searched_once(checkpoints, monkeypatch):
    def copy_weights():
        return {name: each.clone() for name, each in model.state_dict().items()}

    model = build()
    checkpoints.save(model.state_dict(), 1)
    searches = []
    monkeypatch.setattr(live_modules, "_list_live_modules", lambda: searches.append(1) or [model])
    for _ in range(3):
        checkpoints.restore(copy_weights())
    assert len(searches) == 1


def test_frequencies_may_be_changed_on_purpose(checkpoints, caplog):
    model = build(base=5e6)
    model[0].inv_freq /= 8
    train(model, resume(checkpoints, model))
    assert not caplog.messages


def test_a_copy_of_the_weights_finds_its_module_by_name(checkpoints):
    gc.collect()
    model = build()
    checkpoints.save({name: each.clone() for name, each in model.state_dict().items()}, 1)
    checkpoints.export("out", dtype=torch.bfloat16)
    assert list_float32("out/model.safetensors") == {"0.gate.weight"}
