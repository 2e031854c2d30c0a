"""Tell by a few values whether an adapter belongs to a base model."""

import pytest
import torch

from runtime import MisuseError
from runtime.weights.peft.base_samples import check_same_base, sample_weights


def test_a_sample_is_the_beginning_of_the_first_row_of_plain_floats():
    weights = {
        "matrix": torch.arange(200.0).view(2, 100),
        "bias": torch.ones(2),
        "scalar": torch.ones(()),
        "packed": torch.ones(8, 1),
        "quantized": torch.ones(2, 2, dtype=torch.int8),
        "offloaded": torch.ones(2, 2, device="meta"),
    }
    samples = {name: (each.shape, each.values) for name, each in sample_weights(weights).items()}
    assert samples == {"matrix": ((2, 100), list(range(64))), "bias": ((2,), [1, 1])}


def test_rounding_is_accepted_and_other_values_or_shapes_are_refused():
    weight = torch.tensor([[1.0039, 0.0]])
    own = sample_weights({"w": weight})
    check_same_base(own, sample_weights({"w": weight.bfloat16()}))
    check_same_base(own, sample_weights({"w": weight + 2**-24}))
    for other in (weight * 1.005, weight + 2**-23, weight.repeat(2, 1)):
        with pytest.raises(MisuseError, match="another base model, in which 'w' differs"):
            check_same_base(own, sample_weights({"w": other}))
