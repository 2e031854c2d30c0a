"""The warnings for a model that reports a version and lacks its values, and their silence."""

import threading

import pytest
import torch

from runtime.weights.shards import locate_tensors
from runtime.weights.value_checks import ValueChecks


def locate(weights):
    return locate_tensors(weights, writable=False)


@pytest.mark.parametrize(("value", "warnings"), [(65_000.0, 0), (70_000.0, 1), (-70_000.0, 1)])
def test_an_overflow_of_float16_is_named(caplog, value, warnings):
    mask = torch.tensor([-torch.inf]).half()
    tensors = locate({"mask": mask, "weight": torch.tensor([1.0, value]).half()})
    ValueChecks("policy").check_no_overflow(tensors, {"weight"})
    assert len(caplog.messages) == warnings


def test_a_forward_on_another_thread_is_noticed(caplog):
    has_begun, may_end = threading.Event(), threading.Event()

    class Waiting(torch.nn.Module):
        def forward(self):
            has_begun.set()
            may_end.wait()

    layer = Waiting()
    thread = threading.Thread(target=layer)
    thread.start()
    has_begun.wait()
    checks = ValueChecks("policy")
    checks.check_no_forward_runs(torch.nn.Sequential(Waiting()))
    messages_for_another_model = list(caplog.messages)
    checks.check_no_forward_runs(torch.nn.Sequential(layer))
    may_end.set()
    thread.join()
    assert not messages_for_another_model
    assert "mixes two versions" in caplog.text


def test_a_rounded_router_is_named_but_not_a_whole_model_in_float32(caplog):
    checks = ValueChecks("policy")
    wide = {"router": torch.ones(1), "weight": torch.ones(1)}
    checks.check_float32_is_kept(locate(wide).layout, dict.fromkeys(wide, "bfloat16"))
    assert not caplog.messages
    mixed = wide | {"weight": torch.ones(1).bfloat16()}
    checks.check_float32_is_kept(locate(mixed).layout, {"router": "bfloat16"})
    assert "keeps 'router' in float32" in caplog.text
