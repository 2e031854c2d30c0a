"""The warnings for a model that reports a version and lacks its values, and their silence."""

import threading

import pytest
import torch

from runtime.weights.checksums import sample_boxes
from runtime.weights.planning.plan import LoadBatch
from runtime.weights.receive.destinations import LoaderDestination
from runtime.weights.shards import TensorShard, locate_tensors
from runtime.weights.value_checks import ReceiverChecks, SenderChecks


def locate(weights):
    return locate_tensors(weights, writable=False)


def publish(checks, version, weight):
    copy = locate({"weight": weight})
    checks.check_versions_differ(version, copy, sample_boxes(copy))


def test_equal_versions_are_named_once(caplog):
    checks = SenderChecks("policy")
    for version in range(9):
        publish(checks, version, torch.ones(100))
    (message,) = caplog.messages
    assert "the last 4 versions, up to 3, have the same values" in message


def test_one_changed_value_or_a_repeated_version_is_no_stale_copy(caplog):
    checks = SenderChecks("policy")
    weight = torch.ones(100_000)
    for version in range(9):
        weight[0] += 1  # No sample is taken here.
        publish(checks, version, weight)
    for _ in range(9):
        publish(checks, 9, weight)
    assert not caplog.messages


@pytest.mark.parametrize(("value", "warnings"), [(65_000.0, 0), (70_000.0, 1), (-70_000.0, 1)])
def test_an_overflow_of_float16_is_named(caplog, value, warnings):
    mask = torch.tensor([-torch.inf]).half()
    tensors = locate({"mask": mask, "weight": torch.tensor([1.0, value]).half()})
    SenderChecks("policy").check_no_overflow(tensors, {"weight"})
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
    checks = ReceiverChecks("policy")
    checks.check_no_forward_runs(torch.nn.Sequential(Waiting()))
    messages_for_another_model = list(caplog.messages)
    checks.check_no_forward_runs(torch.nn.Sequential(layer))
    may_end.set()
    thread.join()
    assert not messages_for_another_model
    assert "mixes two versions" in caplog.text


def test_an_unsent_buffer_may_be_rounded_but_not_uninitialized(caplog):
    frequencies = 0.3 ** torch.arange(8.0)
    model = torch.nn.Linear(1, 1)
    model.register_buffer("inv_freq", frequencies.bfloat16(), persistent=False)
    checks = ReceiverChecks("policy")
    checks.check_unsent_buffers(locate(model), {"inv_freq": frequencies.tolist()})
    assert not caplog.messages
    model.inv_freq.zero_()
    checks.check_unsent_buffers(locate(model), {"inv_freq": frequencies.tolist()})
    assert "the buffer 'inv_freq' differs" in caplog.text


def test_a_rounded_router_is_named_but_not_a_whole_model_in_float32(caplog):
    checks = ReceiverChecks("policy")
    wide = {"router": torch.ones(1), "weight": torch.ones(1)}
    checks.check_float32_is_kept(locate(wide).layout, dict.fromkeys(wide, "bfloat16"))
    assert not caplog.messages
    mixed = wide | {"weight": torch.ones(1).bfloat16()}
    checks.check_float32_is_kept(locate(mixed).layout, {"router": "bfloat16"})
    assert "keeps 'router' in float32" in caplog.text


@pytest.mark.parametrize("as_shards", [False, True])
def test_discarded_weights_are_named_but_not_cast_or_freed_ones(caplog, as_shards):
    model = torch.nn.Linear(8, 8, bias=False)
    weights = {"weight": TensorShard(model.weight, (0, 0), (16, 8))} if as_shards else model
    checks = ReceiverChecks("policy")
    checks.remember_values(weights)
    model.bfloat16()
    checks.check_values_are_kept(weights, 7)
    model.weight.untyped_storage().resize_(0)
    checks.check_values_are_kept(weights, 7)
    assert not caplog.messages
    model.weight.data = torch.zeros(8, 8)
    checks.check_values_are_kept(weights, 7)
    assert "'weight' no longer has the values of version 7" in caplog.text


def test_a_loader_may_read_or_keep_a_tensor_or_one_that_is_tied_to_it():
    model = torch.nn.Linear(2, 2, bias=False)
    weight = torch.ones(2, 2)
    tensors = {"weight": weight, "tied": weight, "kept": torch.ones(1), "lost": torch.ones(1)}
    kept = []

    def load(batch):
        model.load_state_dict(dict(batch), strict=False)
        kept.append(dict(batch)["kept"])

    batches = [LoadBatch(locate(tensors).layout, range(1))]
    destination = LoaderDestination(load, batches, torch.device("cpu"), watches_loader=True)
    destination.complete_rounds(1)
    assert destination.list_ignored_names() == ["lost"]


def test_a_watched_loader_may_compile_and_swap():
    tensors = {f"layer{number}": torch.ones(1) for number in range(12)}
    own = torch.zeros(1)
    double = torch.compile(lambda tensor: tensor * 2, backend="eager", fullgraph=True)

    def load(batch):
        for _, tensor in batch:
            double(tensor)
        torch.utils.swap_tensors(own, tensor)

    batches = [LoadBatch(locate(tensors).layout, range(1))]
    destination = LoaderDestination(load, batches, torch.device("cpu"), watches_loader=True)
    destination.complete_rounds(1)
    assert not destination.list_ignored_names()
