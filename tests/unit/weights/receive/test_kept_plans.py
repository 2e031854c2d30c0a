"""A receiver needs each inventory once, reports progress, and warns of what stays behind."""

import torch

from runtime.weights.control.messages import Participant, WeightSource
from runtime.weights.messages import Offer
from runtime.weights.planning.layouts import drop_inventory, encode_layout
from runtime.weights.receive.kept_plans import KeptPlans
from runtime.weights.shards import TensorShard, locate_tensors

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


def test_the_shards_of_one_model_need_one_inventory():
    shards = [TensorShard(torch.zeros(size), (start,), (3,)) for start, size in [(0, 3), (3, 0)]]
    first, second = (locate_tensors({"w": shard}, writable=False) for shard in shards)
    short_offer = Offer(drop_inventory(encode_layout(second.layout)), second.digest)
    plans = KeptPlans()
    assert plans.add_offer(short_offer)
    assert plans.add_offer(Offer(encode_layout(first.layout), first.digest)) is None
    assert plans.add_offer(short_offer) is None
    assert plans.get_offer(short_offer).kinds[0].boxes == ()


def test_planning_reports_progress_for_each_batch(monkeypatch):
    monkeypatch.setattr("runtime.weights.planning.plan.BATCH_BYTES", 8)
    offered = locate([f"w{number}" for number in range(20)])
    source = WeightSource(Participant("trainer-0", "", ""), 1, offered.digest)
    plans = KeptPlans()
    plans.add_offer(Offer(encode_layout(offered.layout), offered.digest))
    reports = []
    plan = plans.provide_plan([source], None, (), 0, lambda: reports.append(None))
    assert len(reports) >= len(plan.transfer.batches) == 20
