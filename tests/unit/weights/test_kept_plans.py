"""A receiver warns once if the senders have more in its layers than it takes."""

import torch

from runtime.control.weights.messages import Participant, WeightSource
from runtime.weights.kept_plans import KeptPlans
from runtime.weights.layouts import encode_layout
from runtime.weights.messages import Offer
from runtime.weights.shards import locate_tensors

RECEIVED_NAMES = ["scale", "layers.1.query.weight"]


def locate(names):
    return locate_tensors({name: torch.zeros(2) for name in names}, writable=True)


def plan_twice(further_offered_names):
    offered = locate(RECEIVED_NAMES + further_offered_names)
    source = WeightSource(Participant("trainer-0", "", ""), 1, offered.digest)
    plans = KeptPlans()
    plans.add_offer(Offer(encode_layout(offered.layout), offered.digest, None))
    for turn in range(2):
        plans.provide_plan([source], locate(RECEIVED_NAMES), (), turn)


def test_adapters_and_biases_that_stay_behind_are_named_once(caplog):
    plan_twice(["layers.1.query.lora_A.default.weight", "layers.1.query.bias"])
    [message] = caplog.messages
    assert "2 parameters" in message
    assert "layers.1.query.lora_A.default.weight" in message


def test_other_stages_and_heads_stay_behind_without_a_warning(caplog):
    plan_twice(["layers.0.query.weight", "layers.11.query.weight", "value_head.weight", "shift"])
    assert not caplog.messages
