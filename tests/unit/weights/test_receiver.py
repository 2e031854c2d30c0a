"""Fetch weights from mapped copies, by gloo and from peer replicas, all in this process."""

import asyncio
import pickle
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch

from runtime import Closed, MisuseError, RuntimeFault, TensorShard, Timeout, WeightReceiver
from runtime.weights.messages import AdapterDescription
from runtime.weights.planning import plan
from runtime.weights.process_groups import side_group
from runtime.weights.receive import attempt, receiving, update
from runtime.weights.receive.update_waits import AttemptFailed
from runtime.weights.receiver import DelegateReceiver, _is_sharded
from runtime.weights.send import published_copy
from runtime.weights.send.lane_sending import LaneSender
from runtime.weights.shards import locate_tensors
from tests.support.random_layouts import RandomCase, read_bits
from tests.unit.control.threaded_job import WAIT_S, find_wait, wait_until
from tests.unit.weights.small_engine import Engine, make_weights, update_together


def count_mapped_copies():
    return Path("/proc/self/maps").read_text().count("memfd:runtime-weights")


@pytest.fixture
def sender(job):
    """Provide a sender that has published version 1."""
    sender = job.open_sender("trainer-0", make_weights(1), ranks=[0])
    sender.publish(1)
    return sender


@pytest.mark.parametrize("role", ["near", "far"])
@pytest.mark.parametrize("seed", range(9))
def test_random_layouts_arrive_bit_for_bit(job, monkeypatch, role, seed):
    # With so small batches, a sender that holds whole tensors has to pause between them.
    monkeypatch.setattr(plan, "BATCH_BYTES", 200)
    case = RandomCase(seed, sender_count=2, receiver_count=2, layers=1 + seed % 4)
    has_loader = seed % 3 == 1
    ranks = range(2)
    senders = [job.open_sender(f"trainer-{rank}", {}) for rank in ranks]
    models = [{} if has_loader else case.make_receiver_tensors(rank) for rank in ranks]
    receivers = []
    for rank, model in enumerate(models):
        options = {"load": model.update} if has_loader else {"tensors": model}
        options |= {"replica": ranks, "verify": seed % 2 == 1}
        receivers.append(job.open_receiver(f"{role}-{rank}", **options))

    for version in range(2):
        for rank in ranks:
            tensors = case.make_sender_tensors(rank, version)
            job[f"trainer-{rank}"].run(senders[rank].publish, version, tensors=tensors)
        updates = [job[f"{role}-{rank}"].start(receivers[rank].update) for rank in ranks]
        assert [each.result(WAIT_S) for each in updates] == [version, version]
        for rank, model in enumerate(models):
            if has_loader:
                for name in case.tensors:
                    assert read_bits(model[name]) == read_bits(case.make_whole(name, version))
            else:
                assert case.list_wrong_names(model, version) == []
                assert receivers[rank].received_bytes == case.count_needed_bytes(rank)


@pytest.mark.parametrize(("name", "backend", "ends"), [("near-0", "", 0), ("far-0", "gloo", 2)])
def test_updates_succeed_at_once_and_keep_their_connection(
    job, sender, caplog, name, backend, ends
):
    caplog.set_level("INFO", "runtime.weights")
    engine = Engine(job, name)
    assert engine.update() == 1
    groups = set(side_group._running_groups)
    assert len(groups) == ends
    assert engine.receiver._state.backend_name == backend

    sender.release()
    sender.publish(2, tensors=make_weights(2))
    assert engine.receiver.newest == 2
    assert engine.update(min_version=2) == 2
    assert engine.receiver.received_bytes == 24
    assert engine.update(min_version=-2) == 2
    assert engine.receiver.received_bytes == 0
    assert side_group._running_groups == groups
    assert not caplog.messages


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"name": ""}, "the name of the weights"),
        ({"load": None}, "either the model"),
        ({"tensors": {}}, "either the model"),
        ({"load": 5}, "a plain function"),
        ({"load": asyncio.sleep}, "a plain function"),
        ({"replica": "trainer-0"}, "give a list"),
        ({"replica": 0}, "give a list"),
        ({"replica": [1]}, "lacks this worker"),
        ({"replica": [0, "trainer-0"]}, "only once"),
        ({"replica": [0, 9]}, "has no trainer-9$"),
        ({"replica": [0, "naer-0"]}, "has no naer-0.*near-0"),
    ],
)
def test_a_wrong_argument_is_refused(job, options, words):
    with pytest.raises(MisuseError, match=words):
        WeightReceiver(**{"name": "policy", "load": len} | options)


def test_a_new_receiver_has_no_version_and_keeps_its_name_until_it_is_closed(job):
    with WeightReceiver("policy", load=len) as receiver:
        assert (receiver.version, receiver.newest, receiver.received_bytes) == (None, None, 0)
        assert repr(receiver) == "<WeightReceiver 'policy', version None>"
        with pytest.raises(TypeError, match="cannot be pickled"):
            pickle.dumps(receiver)
        with pytest.raises(MisuseError, match="already"):
            WeightReceiver("policy", load=len)
        waiting = job["trainer-0"].start(receiver.update)
        find_wait("policy")
    assert receiver._state.closing_notice is not None
    for use in (waiting.result, receiver.update, lambda: receiver.newest):
        with pytest.raises(Closed, match="has been closed"):
            use()
    WeightReceiver("policy", load=len).close()


def test_only_a_part_of_a_tensor_counts_as_sharded():
    assert not _is_sharded(None)
    for length in (3, 4):
        tensors = {"w": TensorShard(torch.zeros(3), (0,), (length,))}
        assert _is_sharded(locate_tensors(tensors, writable=True)) == (length == 4)


def test_a_refusal_reaches_all_ranks_and_keeps_their_version(job, sender):
    engines = [Engine(job, f"near-{rank}", replica=[rank, 1 - rank]) for rank in range(2)]
    assert update_together(engines) == [1, 1]
    sender.publish(2, tensors=make_weights(2))
    engines[1].tensors["unheard_of"] = torch.zeros(3)
    for engine, error in zip(engines, update_together(engines), strict=True):
        assert isinstance(error, MisuseError)
        assert "near-1 cannot receive" in str(error)
        assert engine.receiver.version == 1
    del engines[1].tensors["unheard_of"]
    assert update_together(engines) == [2, 2]


def test_senders_that_disagree_are_refused(job):
    for rank in range(2):
        sender = job.open_sender(f"trainer-{rank}", {"w": torch.full([6], 10.0**rank)})
        job[f"trainer-{rank}"].run(sender.publish, 0)
    with pytest.raises(MisuseError, match="trainer-1 publish the same part of 'w'"):
        Engine(job, "near-0").update()


def test_verify_names_a_piece_that_differs(job, sender, monkeypatch):
    monkeypatch.setattr(receiving, "checksum_piece", lambda *_: 0)
    monkeypatch.setattr(receiving, "checksum_values", lambda *_: 0)
    engine = Engine(job, "near-0", verify=True)
    words = r"intact at near-0: the \[6\] elements at \[0\] of 'w' differ from those of trainer-0"
    with pytest.raises(RuntimeFault, match=words) as caught:
        engine.update()
    assert type(caught.value) is RuntimeFault
    assert engine.receiver.version is None
    assert Engine(job, "near-1").update() == 1


def test_an_error_in_one_loader_fails_all_ranks_and_leaves_no_version_or_pin(job, sender):
    divisors = [0, 1]
    failing = job.open_receiver("near-0", load=lambda _: 1 / divisors.pop(), replica=[0, 1])
    engine = Engine(job, "near-1", replica=[0, 1])
    other = engine.start_update()
    assert job["near-0"].run(failing.update) == other.result(WAIT_S) == 1

    sender.publish(2, tensors=make_weights(2))
    other = engine.start_update()
    with pytest.raises(ZeroDivisionError):
        job["near-0"].run(failing.update)
    with pytest.raises(RuntimeFault, match=r"has failed in near-0 \(ZeroDivisionError"):
        other.result(WAIT_S)
    assert (failing.version, engine.receiver.version) == (None, None)
    wait_until(lambda: not sender._publisher.server._pins.list_receivers())


@pytest.mark.parametrize("method", ["update", "close"])
def test_a_loader_cannot_use_its_own_receiver(job, sender, method):
    receiver = job.open_receiver("trainer-0", load=lambda _: getattr(receiver, method)())
    with pytest.raises(MisuseError, match=rf"{method}\(\) cannot be called inside"):
        receiver.update()


@pytest.mark.parametrize("company", ["none", "another call", "another rank", "a stop"])
def test_a_cancelled_update_finishes_its_transfer_unless_the_worker_stops(job, sender, company):
    has_begun = threading.Event()
    may_end = threading.Event()

    def load(_batch):
        has_begun.set()
        may_end.wait(WAIT_S)

    async def cancel_in_load():
        task = asyncio.create_task(receiver.update_async())
        await asyncio.to_thread(has_begun.wait, WAIT_S)
        with pytest.raises(MisuseError, match="would block a thread"):
            receiver.update()
        if company == "another call":
            other_call = asyncio.create_task(receiver.update_async())
            await asyncio.sleep(0)
        for _ in range(2):
            task.cancel()
            await asyncio.sleep(0.005)
        assert not task.done()
        if company == "a stop":
            job["near-0"].stop_deadline = 1.0
        may_end.set()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert receiver.version == (None if company == "a stop" else 1)
        if company == "another call":
            assert await other_call == 1

    replica = [0, 1] if company == "another rank" else [0]
    receiver = job.open_receiver("near-0", load=load, replica=replica)
    others = [Engine(job, f"near-{rank}", replica=replica).start_update() for rank in replica[1:]]
    job["near-0"].run(asyncio.run, cancel_in_load())
    assert all(other.result(WAIT_S) == 1 for other in others)


@pytest.mark.parametrize("replica", [[0], [0, 1]])
def test_a_cancelled_update_that_only_waits_ends_at_once(job, sender, replica):
    async def give_up():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(engines[0].receiver.update_async(min_version=2), 0.02)

    engines = [Engine(job, f"near-{rank}", replica=replica) for rank in replica]
    update_together(engines)
    job["near-0"].run(asyncio.run, give_up())
    assert engines[0].receiver.version == 1
    sender.publish(2, tensors=make_weights(2))
    assert set(update_together(engines)) == {2}


def test_a_loader_that_needs_the_event_loop_is_not_paused(job, sender):
    async def update_through_loop():
        loop = asyncio.get_running_loop()

        def load(batch):
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0, batch), loop).result(WAIT_S)

        return await job.open_receiver("trainer-0", load=load, pause_mode="keep").update_async()

    assert asyncio.run(update_through_loop()) == 1


def test_an_unknown_pause_mode_is_refused(job):
    with pytest.raises(MisuseError, match='give "wait" or "keep"'):
        Engine(job, "near-0", pause_mode="abort")


def test_a_call_is_not_held_up_by_one_that_waits_for_a_later_version(job, sender):
    engine = Engine(job, "near-0")
    patient = engine.worker.start(engine.update, min_version=2)
    find_wait("policy")
    assert engine.update() == 1
    with pytest.raises(Timeout):
        engine.update(min_version=2, timeout=0)
    assert not patient.done()
    sender.publish(2, tensors=make_weights(2))
    assert patient.result(WAIT_S) == 2


def test_calls_take_turns_in_a_replica_of_several_ranks(job, sender):
    first, second = [Engine(job, f"near-{rank}", replica=[0, 1]) for rank in range(2)]
    earlier = first.start_update()
    find_wait("policy")
    with pytest.raises(Timeout, match="an earlier call is updating"):
        first.update(timeout=0.01)
    later = first.start_update()
    assert second.update(timeout=WAIT_S) == earlier.result(WAIT_S) == 1
    assert not later.done()
    assert second.update() == later.result(WAIT_S) == 1


@pytest.mark.parametrize("change", ["none", "written", "freed", "closed", "not shared"])
def test_a_peer_replica_is_a_source_only_while_it_is_intact(job, sender, monkeypatch, change):
    monkeypatch.setattr(update, "_RETRY_OVERTIME_S", 0)
    options = {"share": False} if change == "not shared" else {}
    source = Engine(job, "near-0", **options)
    engine = Engine(job, "near-1")
    engine.update()
    sender.publish(2, tensors=make_weights(2))
    source.update()
    sender.release()

    match change:
        case "none":
            assert engine.update() == 2
            return
        case "written":
            source.tensors["w"].add_(1)
        case "freed":
            source.tensors.clear()
        case "closed":
            source.receiver.close()
    with pytest.raises(Timeout):
        engine.update(timeout=0)
    # That the values have changed shows only when they have been fetched.
    assert engine.receiver.version == (None if change == "written" else 1)


def test_a_replica_loses_its_version_with_a_rank_and_fetches_it_again(job, sender):
    engines = [Engine(job, f"far-{rank}", replica=[0, 1]) for rank in range(2)]
    assert update_together(engines) == [1, 1]
    job.kill("far-1")
    assert engines[0].receiver.version is None
    job.restart("far-1")
    engines[1] = Engine(job, "far-1", replica=[0, 1])
    assert update_together(engines) == [1, 1]


@pytest.mark.parametrize("event", ["death", "close"])
def test_a_copy_is_unmapped_when_it_is_of_no_more_use(job, sender, event):
    engine = Engine(job, "near-0")
    engine.update()
    mapped = count_mapped_copies()
    if event == "death":
        job.kill("trainer-0")
    else:
        engine.receiver.close()
    wait_until(lambda: count_mapped_copies() < mapped)
    assert engine.receiver.version == 1


def test_a_sender_that_dies_in_a_transfer_leaves_no_version(job, sender, monkeypatch):
    monkeypatch.setattr(update, "_RETRY_OVERTIME_S", 0)
    receiver = job.open_receiver("near-0", load=lambda _: job.kill("trainer-0"))
    with pytest.raises(Timeout, match=r"from trainer-0 in 1 attempt: .*SIGKILL"):
        job["near-0"].run(receiver.update, timeout=0)
    assert receiver.version is None


@pytest.mark.parametrize(("failures", "warnings"), [(2, 0), (3, 1), (4, 1)])
def test_the_third_failed_attempt_gives_one_warning(
    job, sender, monkeypatch, caplog, failures, warnings
):
    errors = [AttemptFailed("a cable is loose") for _ in range(failures)]

    def load(_batch):
        if errors:
            raise errors.pop()

    monkeypatch.setattr(update, "_FIRST_RETRY_DELAY_S", 0.001)
    assert job.open_receiver("trainer-0", load=load).update() == 1
    assert caplog.text.count("in 3 attempts: a cable is loose") == warnings
    assert caplog.text.count("a cable is loose") == warnings


@pytest.mark.parametrize(("name", "reports"), [("near-0", 10**12), ("far-0", 1)])
def test_pins_are_renewed_by_reports_and_by_sent_rounds(job, sender, monkeypatch, name, reports):
    renewals = []
    monkeypatch.setattr(attempt, "_REPORTS_PER_STALL_TIMEOUT", reports)
    pins = sender._publisher.server._pins
    monkeypatch.setattr(pins, "renew", lambda peer, *_: renewals.append(peer) or True)
    assert Engine(job, name).update() == 1
    assert set(wait_until(lambda: renewals)) == {job[name].member.peer}


def test_a_delegate_receives_for_its_worker(job, sender):
    delivery = sender.publish_async(2, wait="far")
    for rank in range(2):
        name = f"near-{rank}"
        receiver = job[name].run(DelegateReceiver, "policy", len, [name], f"far-{rank}")
        job.cleanups.enter_context(receiver)
        assert (receiver.publication, receiver.adapter) == (0, None)
        job[name].run(receiver.update, min_version=2)
        assert receiver.publication == 2
    assert not delivery.result(WAIT_S).failed


def test_no_sender_waits_for_a_program_that_has_returned(job, sender):
    for name in ("near-0", "near-1"):
        Engine(job, name).update()
        job.end_program(name)
    job.settle()
    assert sender.publish(2, wait="near", timeout=WAIT_S).received == ()


def test_a_sender_whose_tensors_come_late_pauses_until_it_is_asked(job, monkeypatch):
    pauses = []
    end_pause = LaneSender._end_pause

    def note_pause(transfer, receivers, number):
        end_pause(transfer, receivers, number)
        pauses.append(number)

    monkeypatch.setattr(LaneSender, "_end_pause", note_pause)
    monkeypatch.setattr(plan, "BATCH_BYTES", 64)
    for rank in range(2):
        numbers = range(4 * rank, 4 * rank + 4)
        tensors = {f"w{number}": torch.full([16], float(number)) for number in numbers}
        job[f"trainer-{rank}"].run(job.open_sender(f"trainer-{rank}", tensors).publish, 0)
    loaded = {}
    job["far-0"].run(job.open_receiver("far-0", load=loaded.update).update)
    assert [loaded[f"w{number}"].mean().item() for number in range(8)] == list(range(8))
    assert pauses == [4]


def test_the_parts_of_an_adapter_are_joined_and_need_a_model_of_peft(job):
    state = Engine(job, "trainer-0").receiver._state
    parts = [AdapterDescription({name: 1}, {name: 2}) for name in "ab"]
    state.note_adapter(SimpleNamespace(adapter=part) for part in parts)
    assert state.adapter == AdapterDescription({"a": 1, "b": 1}, {"a": 2, "b": 2})
    with pytest.raises(MisuseError, match="publish only an adapter"):
        state.locate_tensors()


@pytest.mark.parametrize("difference", [{"token": bytes(16)}, {"size_bytes": 1}])
def test_another_copy_at_the_same_descriptor_is_not_mapped(sender, difference):
    address = msgspec.structs.replace(sender._publisher._copy.address, **difference)
    assert published_copy._open_senders_file(address) is None


def test_a_tensor_whose_elements_share_memory_can_be_sent_but_not_received_into(sender):
    expanded = {"w": torch.zeros(1).expand(6)}
    sender.publish(2, tensors=expanded)
    with pytest.raises(MisuseError, match="'w'"):
        WeightReceiver("policy", expanded)


def test_a_second_close_does_not_tell_the_master_which_may_know_a_successor(job):
    receiver = job.open_receiver("trainer-0", load=len)
    receiver.close()
    notice = receiver._state.closing_notice
    receiver.close()
    assert receiver._state.closing_notice is notice
