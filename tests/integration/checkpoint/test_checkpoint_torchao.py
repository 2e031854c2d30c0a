"""Checkpoints of weights that torchao has quantized."""

import pytest
import torch

from runtime import MisuseError
from runtime.checkpoint.snapshot import Snapshot
from tests.unit.checkpoint.restore.restores import (
    assert_refused,
    make_layers,
    make_trainer,
    round_trip,
)

__all__ = ["assert_refused", "round_trip"]  # fixtures


def test_a_quantized_weight_is_restored_into_one_of_its_kind(
    round_trip, assert_refused, monkeypatch
):
    from torchao.quantization import Int8WeightOnlyConfig, quantize_

    def make_quantized():
        model = make_layers()
        quantize_(model, Int8WeightOnlyConfig())
        return model

    saved = make_quantized()
    inputs = torch.rand(4, 2)
    assert round_trip(saved, make_quantized())(inputs).equal(saved(inputs))
    assert_refused({"m": saved}, {"m": make_layers()}, "convert the model in the same way")
    assert_refused({"m": make_layers()}, {"m": saved}, "restore first")

    # In an optimizer, it would have to be made anew from its settings, here an object.
    weight = saved[0].weight
    names, _ = weight.__tensor_flatten__()
    monkeypatch.setattr(type(weight), "__tensor_flatten__", lambda _: (names, object()))
    optimizer = make_trainer([0])["optimizer"]
    optimizer.state[optimizer.param_groups[0]["params"][0]] = {"exp_avg": weight}
    with pytest.raises(MisuseError, match=r"'exp_avg'\] is a \w+, which could only be restored"):
        Snapshot(optimizer)
