"""Publish weights in a job that runs in this process."""

import pickle
from concurrent.futures import wait
from functools import partial

import pytest
import torch

from runtime import Closed, DataQueue, MisuseError, ResourceInsufficientError, Timeout, WeightSender
from runtime.base import waits, weight_versions
from runtime.weights.messages import GetOffer, GetSamples, Pin, RenewPin, Unpin
from runtime.weights.process_groups.side_group import describe_participant
from runtime.weights.send.source import ask_source, check_weights_name
from runtime.weights.shards import locate_tensors
from tests.unit.control.threaded_job import WAIT_S, find_wait, wait_until


@pytest.fixture
def sender(job):
    return job.open_sender("trainer-0", {"w": torch.ones(3)}, ranks=[0])


@pytest.fixture
def receiver(job):
    """Provide a receiver in the sender's own worker, which the test's thread plays."""
    return job.open_receiver("trainer-0", {"w": torch.zeros(3)})


@pytest.fixture
def ask(job):
    """Provide a function that sends a request from near-0 to the sender in trainer-0."""
    source = describe_participant(torch.device("cpu"))
    return lambda request: job["near-0"].run(ask_source, source, "policy", request).result(WAIT_S)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ({"name": ""}, "the name of the weights"),
        ({"name": "a\n"}, "the name of the weights"),
        ({"name": "x" * 201}, "1 to 200"),
        ({"name": 5}, "the name of the weights"),
        ({"tensors": []}, "a module or a dict of tensors, not a list: pass the model itself"),
        ({"dtype": "bfloat16"}, "choose from torch.bfloat16"),
        ({"dtype": torch.int8}, "choose from torch.bfloat16"),
        ({"ranks": 0}, "a list of ranks"),
        ({"ranks": [0, 2]}, "only the ranks 0 to 1"),
        ({"ranks": [1]}, "lacks the rank of trainer-0"),
        ({"merge_lora": True, "adapter_only": True}, "not both"),
        ({"merge_lora": True}, r"merge_lora=True\) takes the model"),
        ({"adapter_only": True}, r"adapter_only=True\) takes the model"),
    ],
)
def test_a_wrong_argument_is_refused(job, arguments, words):
    with pytest.raises(MisuseError, match=words):
        WeightSender(**{"name": "policy", "tensors": {}} | arguments)


@pytest.mark.parametrize("length", [1, 200])
def test_the_shortest_and_the_longest_name_are_allowed(length):
    check_weights_name("x" * length)


def test_a_wrong_publish_is_refused(sender):
    for version in (-1, 1.0, True, 2**63):
        with pytest.raises(MisuseError, match="version="):
            sender.publish(version)
    for roles in (True, "", [], [1]):
        with pytest.raises(MisuseError, match="wait="):
            sender.publish(0, wait=roles)
    with pytest.raises(MisuseError, match="a module or a dict"):
        sender.publish(0, tensors=[])
    with pytest.raises(MisuseError, match="the role 'naer'"):
        sender.publish_async(0, wait=["near", "naer"]).result(WAIT_S)
    with pytest.raises(Timeout, match="near"):
        sender.publish(0, wait="near", timeout=0)


def test_a_sender_is_the_only_one_of_its_name_and_stays_off_the_peer_loop(job, sender):
    async def publish():
        sender.publish(0)

    with pytest.raises(MisuseError, match="already"):
        WeightSender("policy", {})
    with pytest.raises(TypeError, match=r"WeightSender\('policy'\) cannot be pickled"):
        pickle.dumps(sender)
    with pytest.raises(MisuseError, match=r"publish\(\)"):
        job.loop.submit(publish()).result(WAIT_S)


def test_the_last_published_version_is_the_newest_and_going_back_is_noted(sender, receiver):
    for version in (5, 5, 2**63 - 1):
        assert sender.publish(version) is None
        assert receiver.update() == version
    assert weight_versions.resumes == {}

    sender.publish(0)
    assert receiver.update() == 0
    assert weight_versions.resumes == {"policy": ("policy", 4, 0)}
    assert weight_versions.received == weight_versions.resumes


def test_a_resume_drops_the_items_that_have_used_a_second_policys_undone_weights(job):
    names = ("white", "black")
    weights = {"w": torch.ones(3)}
    white, black = (job.open_sender("trainer-0", weights, name, ranks=[0]) for name in names)
    receivers = [job.open_receiver("trainer-0", {"w": torch.zeros(3)}, name) for name in names]
    samples = DataQueue("samples", is_master=True)

    def put_sample(label, used):
        version = min(receiver.update() for receiver in used)
        samples.put(label, version=version)
        samples.put(label, version=version)

    white.publish(15)
    black.publish(15)
    white.publish(10)
    put_sample("with undone weights", receivers)
    put_sample("of one policy", receivers[:1])
    black.publish(10)
    put_sample("of both", receivers)
    assert samples.get(6, min_version=0) == ["of one policy"] * 2 + ["of both"] * 2


def test_a_report_names_who_has_the_version_and_who_has_died(job, sender):
    receiver = job.open_receiver("near-0", {"w": torch.zeros(3)})
    delivery = sender.publish_async(4, wait="near")
    job["near-0"].run(receiver.update)
    job.settle()
    assert not delivery.done()

    job.kill("near-1")
    report = delivery.result(WAIT_S)
    assert (report.version, report.received, report.received_bytes) == (4, ("near-0",), 12)
    assert list(report.failed) == ["near-1"]


def test_a_failed_merge_leaves_the_previous_version(sender, receiver, monkeypatch):
    def run_out_of_memory():
        raise torch.OutOfMemoryError

    sender.publish(1)
    merged = locate_tensors({"w": torch.ones(3)}, writable=False)
    merged.formulas = {"w": run_out_of_memory}
    monkeypatch.setattr(sender, "_locate_tensors", lambda _: merged)
    with pytest.raises(torch.OutOfMemoryError):
        sender.publish(2)
    assert receiver.update(timeout=WAIT_S) == 1


def test_only_one_merge_of_each_shape_is_tried():
    weights = {"a": torch.ones(3), "b": torch.ones(3), "c": torch.ones(4)}
    merged = locate_tensors(weights, writable=False)
    tried = []
    merged.formulas = {name: partial(tried.append, len(weights[name])) for name in weights}
    merged.try_formulas()
    assert tried == [3, 4]


def test_a_cancelled_wait_leaves_the_version_published(sender, receiver):
    assert sender.publish_async(3, wait="far").cancel()
    assert receiver.update() == 3


def test_the_last_version_outlives_its_closed_sender(sender, receiver, monkeypatch):
    monkeypatch.setattr(waits.progress, "closed_by", ())
    with sender:
        sender.publish(7)
    sender.close()
    with pytest.raises(Closed, match="is closed") as own_mistake:
        sender.publish(8)
    assert not own_mistake.value.ends_service
    assert receiver.update() == 7
    assert not waits.progress.closed_by
    with pytest.raises(Closed, match="trainer-0 stopped publishing") as end:
        receiver.update(min_version=8)
    assert end.value.ends_service
    assert waits.progress.closed_by[0].startswith("trainer-0.")


def test_a_closed_sender_cannot_free_the_copy_of_its_successor(job, sender, receiver):
    sender.close()
    job.open_sender("trainer-0", {"w": torch.ones(3)}, ranks=[0]).publish(8)
    sender.release()
    assert receiver.update() == 8


@pytest.mark.parametrize("cause", ["error", "stop"])
def test_receivers_go_on_waiting_for_a_sender_that_may_come_back(job, sender, receiver, cause):
    sender.publish(0)
    if cause == "error":
        with pytest.raises(ZeroDivisionError), sender:
            raise ZeroDivisionError
    else:
        job["trainer-0"].stop_deadline = 1.0
        sender.close()
    with pytest.raises(Timeout):
        receiver.update(min_version=1, timeout=0)
    with pytest.raises(Closed):
        sender.publish(1)


def test_a_program_that_has_returned_stays_for_its_copy(job, sender):
    sender.publish(7)
    (serving,) = job.end_program("trainer-0")
    receiver = job.open_receiver("near-0", {"w": torch.zeros(3)})
    with pytest.raises(Closed, match="stopped publishing"):
        job["near-0"].run(receiver.update, min_version=8)
    assert job["near-0"].run(receiver.update) == 7
    assert not serving.done()


def test_a_released_version_is_gone_and_keeps_no_program(job, sender, receiver, ask):
    sender.release()
    sender.publish(0)
    sender.release()
    assert ask(GetOffer()) is None
    with pytest.raises(Timeout) as caught:
        receiver.update(timeout=0)
    assert "could not be fetched" not in str(caught.value)
    assert not wait(job.end_program("trainer-0"), WAIT_S).not_done


def test_a_copy_that_has_failed_is_not_offered_and_can_be_repeated(sender, receiver):
    sender.publish(0)
    with pytest.raises(ResourceInsufficientError, match="Give the job more memory"):
        sender.publish(1, tensors={"w": torch.zeros(1).expand(2**41)})
    with pytest.raises(Timeout):
        receiver.update(timeout=0)
    sender.publish(1, tensors={"w": torch.ones(3)})
    assert receiver.update() == 1


def test_a_new_layout_is_cast_and_sent(job):
    loaded = {}
    sender = job.open_sender("trainer-0", {"w": torch.ones(3)}, ranks=[0], dtype=torch.float16)
    receiver = job.open_receiver("trainer-0", load=loaded.update)
    sender.publish(0)
    receiver.update()
    tensors = {"w": torch.arange(12.0).view(3, 4).t(), "step": torch.tensor(2**40)}
    sender.publish(1, tensors=tensors)
    receiver.update()
    assert loaded["w"].dtype == torch.float16
    assert loaded["w"].tolist() == tensors["w"].tolist()
    assert loaded["step"].item() == 2**40


def test_a_publish_waits_for_a_pin_and_refuses_new_ones(job, sender, ask):
    sender.publish(0)
    pin = Pin(attempt=1, copy=1, stall_timeout_s=600)
    assert ask(pin)
    publishing = job["trainer-0"].start(sender.publish, 1)
    assert find_wait("the receivers of the last version").on == ("near-0",)
    wait_until(lambda: ask(pin) is None)
    with pytest.raises(MisuseError, match="has not returned"):
        sender.release()

    moved = waits.progress.items_moved
    assert ask(RenewPin(attempt=1))
    assert waits.progress.items_moved == moved + 1
    assert not publishing.done()
    assert ask(Unpin(attempt=1))
    publishing.result(WAIT_S)
    assert ask(pin) is None


def test_a_stalled_pin_is_broken(sender, ask, caplog):
    sender.publish(0)
    moved = waits.progress.items_moved
    assert ask(Pin(attempt=2, copy=1, stall_timeout_s=0.01))
    assert ask(RenewPin(attempt=2))
    with pytest.raises(OSError, match="no longer holds the version"):
        ask(GetSamples(1, []))
    sender.publish(1)
    assert not ask(RenewPin(attempt=2))
    assert not ask(Unpin(attempt=2))
    assert waits.progress.items_moved == moved
    assert "near-0 has made no progress for 0.01 s" in caplog.text


def test_one_of_several_ranks_must_not_repeat_a_version_that_has_failed(job, ask):
    sender = job.open_sender("trainer-0", {"w": torch.ones(3)})
    sender.publish(0)
    sender.publish(0)
    assert ask(Pin(attempt=1, copy=2, stall_timeout_s=600))
    with pytest.raises(Timeout, match=r"within 0 s: .* fetched by near-0"):
        sender.publish(30, timeout=0)
    with pytest.raises(MisuseError, match=r"could mix two training steps.* such as 31"):
        sender.publish(30)

    publishing = job["trainer-0"].start(sender.publish, 31)
    find_wait("the receivers of the last version")
    job.kill("near-0")
    publishing.result(WAIT_S)


def test_a_sender_warns_at_once_if_its_copy_will_not_fit(job, caplog):
    job.open_sender("trainer-0", {"w": torch.zeros(1).expand(2**44)}, dtype=torch.bfloat16)
    assert "will fail: it needs 32768.0 GiB" in caplog.text
