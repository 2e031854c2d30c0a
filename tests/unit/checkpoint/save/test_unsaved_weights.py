"""A state that cannot resume its training is refused, and other states are left alone."""

import pytest
import torch

from runtime import MisuseError
from runtime.checkpoint.save.unsaved_weights import refuse_placeholders
from runtime.checkpoint.snapshot import Snapshot


def test_only_the_empty_parameters_of_zero_are_refused():
    model = torch.nn.LayerNorm(0)
    refuse_placeholders(Snapshot({"model": model}))
    model.bias.ds_shape = (4,)
    with pytest.raises(MisuseError, match=r"state\['model'\]\['bias'\] is only a placeholder"):
        refuse_placeholders(Snapshot({"model": model}))


def test_frozen_placeholders_and_those_beside_their_partitions_hide_no_trained_one():
    base = torch.nn.LayerNorm(0).requires_grad_(False)
    base.weight.ds_shape = base.bias.ds_shape = (4,)
    adapter = torch.nn.LayerNorm(0)
    state = {"model": torch.nn.Sequential(base, adapter)}
    refuse_placeholders(Snapshot(state))

    adapter.bias.ds_shape = (4,)
    adapter.bias.ds_tensor = torch.ones(2)
    for partitions in ([adapter.bias.ds_tensor], {"fp32_flat_groups": [torch.ones(2)]}):
        refuse_placeholders(Snapshot(state | {"zero": partitions}))
    with pytest.raises(MisuseError, match=r"1\.bias'\] is only a placeholder"):
        refuse_placeholders(Snapshot(state))
