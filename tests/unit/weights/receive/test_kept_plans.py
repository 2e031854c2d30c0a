"""A receiver needs each inventory once, reports progress, and refuses incomplete layers."""

import pytest
import torch

from runtime import MisuseError
from runtime.weights.control.messages import Participant, WeightSource
from runtime.weights.messages import Offer
from runtime.weights.planning.layouts import drop_inventory, encode_layout
from runtime.weights.receive.kept_plans import KeptPlans
from runtime.weights.shards import TensorShard, locate_tensors

RECEIVED_NAMES = ["scale", "layers.mask", "layers.1.query.weight"]


def locate(names):
    return locate_tensors({name: torch.zeros(2) for name in names}, writable=True)


def plan(further_offered_names):
    offered = locate(RECEIVED_NAMES + further_offered_names)
    source = WeightSource(Participant("trainer-0", "", ""), 1, offered.digest)
    plans = KeptPlans(has_whole_layers=True)
    plans.add_offer(Offer(encode_layout(offered.layout), offered.digest, None))
    return plans.provide_plan([source], locate(RECEIVED_NAMES), (), 0)


@pytest.mark.parametrize("name", ["layers.1.query.lora_A.default.weight", "layers.1.query.bias"])
def test_an_adapter_or_a_bias_that_would_stay_behind_is_refused(name):
    with pytest.raises(MisuseError, match=name):
        plan([name])


def test_other_stages_and_heads_stay_behind():
    further = ["layers.0.query.weight", "layers.11.query.weight", "value_head.weight", "shift"]
    assert plan(further).transfer.lanes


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
