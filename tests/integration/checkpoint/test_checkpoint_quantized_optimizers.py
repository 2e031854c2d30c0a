"""Optimizers with quantized state resume exactly. `resharding_program.py` has them under FSDP2."""

from importlib import import_module

import pytest
import torch

from runtime import CheckpointError, CheckpointManager
from runtime.checkpoint import quantized_state
from tests.unit.checkpoint.saves import bits, save


@pytest.fixture(autouse=True)
def uncompiled(monkeypatch):
    """Keep torchao from compiling each step, which takes many seconds."""
    monkeypatch.setattr(torch, "compile", lambda function, **options: function)


def make_trainer(name, dtype=torch.float32):
    # torchao quantizes only tensors of 4,096 values or more, so not the bias.
    model = torch.nn.Linear(64, 64, dtype=dtype)
    make_optimizer = getattr(import_module("torchao.optim"), name)
    return {"model": model, "optimizer": make_optimizer(model.parameters(), lr=0.01)}


def train(trainer, steps):
    model = trainer["model"]
    for step in steps:
        generator = torch.Generator().manual_seed(step)
        inputs = torch.randn(8, 64, generator=generator, dtype=model.weight.dtype)
        trainer["optimizer"].zero_grad()
        model(inputs).square().sum().backward()
        trainer["optimizer"].step()
    return bits(model.state_dict())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", ["AdamW8bit", "AdamW4bit", "AdamWFp8"])
def test_training_goes_on_bit_for_bit(tmp_path, name, dtype):
    saved = make_trainer(name, dtype)
    train(saved, [0, 1])
    assert not save(tmp_path, saved)
    expected = train(saved, [2, 3])

    for trainer in (make_trainer(name, dtype), saved):
        CheckpointManager(tmp_path).restore(trainer)
        assert train(trainer, [2, 3]) == expected


def test_a_class_that_the_program_lacks_is_named(tmp_path, monkeypatch):
    saved = make_trainer("AdamW8bit")
    train(saved, [0])
    with monkeypatch.context() as patch:
        patch.setattr(quantized_state, "_name_class", lambda kind: "elsewhere.State")
        assert not save(tmp_path, saved)

    fresh = make_trainer("AdamW8bit")
    untouched = bits(fresh["model"].state_dict())
    with pytest.raises(CheckpointError, match=r"saved as a elsewhere\.State"):
        CheckpointManager(tmp_path).restore(fresh)
    assert bits(fresh["model"].state_dict()) == untouched
