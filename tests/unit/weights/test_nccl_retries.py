"""Turn to gloo when NCCL fails, and back again. NCCL is played by gloo, between threads."""

from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

from runtime.status import pulse
from runtime.weights.messages import SendLanes
from runtime.weights.process_groups import helper_backend, nccl_failures, side_group
from runtime.weights.process_groups.gloo_backend import GlooBackend
from runtime.weights.receive import receiver_state
from runtime.weights.receive.held_pins import HeldPins
from runtime.weights.send import publisher
from tests.unit.control.threaded_job import WAIT_S
from tests.unit.weights.small_engine import Engine, make_weights, update_together


@pytest.fixture
def nccl(monkeypatch):
    """Give each worker a GPU. Return the switches of its NCCL, and the clock of the pauses."""
    nccl = SimpleNamespace(is_broken=False, connects=0, now=0.0, is_starting=lambda *_: False)

    class PlayedNccl(GlooBackend):
        def __init__(self, store, rank, size, timeout_s, *_):
            super().__init__(store, rank, size, timeout_s)
            nccl.connects += rank == 0

        def post(self, messages, ready):
            if nccl.is_broken and not messages[0].is_send:
                raise RuntimeError("wrong values")
            return super().post(messages, ready)

    def describe(device, why_no_nccl=""):
        member = side_group.describe_participant(device)
        return replace(member, gpu=member.peer, nccl_release="2.30.7", why_no_nccl=why_no_nccl)

    monkeypatch.setattr(side_group, "NcclBackend", PlayedNccl)
    monkeypatch.setattr(side_group, "HelperBackend", PlayedNccl)
    monkeypatch.setattr(receiver_state, "describe_participant", describe)
    monkeypatch.setattr(publisher, "describe_sender", describe)
    monkeypatch.setattr(helper_backend.helper, "is_starting", lambda *_: nccl.is_starting())
    monkeypatch.setattr(nccl_failures, "time", SimpleNamespace(monotonic=lambda: nccl.now))
    monkeypatch.setattr(pulse, "weights_backends", {})
    return nccl


@pytest.fixture
def fetch(job, nccl):
    """Return a function that brings a new version to engines, and returns their backends."""
    sender = job.open_sender("trainer-0", {}, ranks=[0])
    versions = iter(range(100))

    def fetch(*engines):
        version = next(versions)
        sender.publish(version, tensors=make_weights(version))
        assert update_together(engines) == [version] * len(engines)
        return {engine.receiver._state.backend_name for engine in engines}

    return fetch


def test_the_job_warns_once_with_the_receivers_reason(job, nccl, fetch, caplog):
    nccl.is_broken = True
    engines = [Engine(job, name, share=False) for name in ("far-0", "far-1")]
    assert fetch(*engines) == {"gloo"}
    assert nccl.connects == 4

    (warning,) = caplog.messages
    assert "wrong values" in warning.partition("Besides")[0]
    backend, reason = pulse.weights_backends["policy"]
    assert backend == "gloo"
    assert reason.startswith("far could not use NCCL")


def test_the_reason_for_gloo_names_the_settings_that_differ(job, nccl, fetch, monkeypatch):
    describe = receiver_state.describe_participant

    def describe_tuned(*args):
        member = describe(*args)
        return replace(member, nccl_settings=(*member.nccl_settings, ("NCCL_BUFFSIZE", "1024")))

    monkeypatch.setattr(receiver_state, "describe_participant", describe_tuned)
    nccl.is_broken = True
    assert fetch(Engine(job, "far-0")) == {"gloo"}
    _, reason = pulse.weights_backends["policy"]
    assert reason.endswith("These differ: NCCL_BUFFSIZE=1024 only in far-0")


@pytest.mark.parametrize("ranks", [[0], [0, 1]])
def test_nccl_gets_one_attempt_after_each_pause_until_it_works(job, nccl, fetch, caplog, ranks):
    engines = [Engine(job, f"far-{rank}", replica=ranks) for rank in ranks]
    nccl.is_broken = True
    for seconds, connects in [(0, 2), (4, 2), (10_000, 3), (9, 3)]:
        nccl.now += seconds
        assert fetch(*engines) == {"gloo"}
        assert nccl.connects == connects

    nccl.is_broken = False
    nccl.now += 10_000
    assert fetch(*engines) == {"NCCL"}
    assert pulse.weights_backends["policy"] == ("NCCL", "")
    assert len(caplog.messages) == 1


@pytest.mark.parametrize("lost_s", [0.02, 30])
def test_the_retries_of_a_lasting_failure_become_rare(nccl, lost_s):
    pause = nccl_failures.NcclPause()
    pause.begin(lost_s)
    retries = 0
    while nccl.now < 24 * 3600:
        nccl.now += 1
        if pause.is_over():
            nccl.now += lost_s
            retries += 1
            pause.begin(lost_s)
            assert retries * lost_s <= nccl.now / 10
    assert 5 < retries < 15


def test_a_death_is_no_failure_of_nccl_and_ends_its_pause(job, nccl):
    state = job.open_receiver("trainer-0", load=len)._state

    def fail_with(peer, has_reached_members=False):
        group = SimpleNamespace(
            spec=SimpleNamespace(members=[SimpleNamespace(peer=peer, nccl_settings=())]),
            has_reached_members=has_reached_members,
            backend_name="NCCL",
            gloo_reason="",
            own_failure="its own error",
        )
        state.note_use_of_group(group, "no route.", 30)
        state.retry_nccl_if_due()
        return state.identity.participant.why_no_nccl

    state.note_death("dead", "SIGKILL")
    assert not fail_with("first")
    assert not fail_with("first", has_reached_members=True)
    assert not fail_with("dead")
    assert not fail_with("exiting")
    state.note_death("exiting", "exit 1")
    assert not fail_with("first")
    assert fail_with("first") == "could not use NCCL: its own error. Besides, no route"

    state.note_death("first", "SIGKILL")
    state.retry_nccl_if_due()
    assert not state.identity.participant.why_no_nccl
    assert fail_with("second"), "a retry has only one attempt"


def test_a_failed_retry_costs_neither_a_paused_request_nor_the_timeout(job, nccl, monkeypatch):
    sender = job.open_sender("trainer-0", make_weights(1), ranks=[0])
    sender.publish(1)
    model = torch.nn.ParameterDict(make_weights(0))
    receiver = job.open_receiver("far-0", model, pause_mode="keep")
    nccl.is_broken = True
    job["far-0"].run(receiver.update, timeout=WAIT_S)

    refusals = []
    monkeypatch.setattr(receiver._state.half_written, "refuse", refusals.append)
    sender.publish(2, tensors=make_weights(2))
    nccl.now += 10_000
    assert job["far-0"].run(receiver.update, timeout=0) == 2
    assert nccl.connects == 3
    assert not refusals


def test_a_new_group_waits_for_the_helper_and_an_open_one_is_only_named(
    job, nccl, fetch, monkeypatch
):
    member_counts = []
    ask = HeldPins.ask

    def count_members(pins, peer, request):
        if isinstance(request, SendLanes):
            member_counts.append(len(request.group.members))
        return ask(pins, peer, request)

    def is_starting():
        assert not nccl.connects
        return answers.pop()

    answers = [False, True, True]
    nccl.is_starting = is_starting
    monkeypatch.setattr(HeldPins, "ask", count_members)
    engine = Engine(job, "far-0")
    for _ in range(3):
        assert fetch(engine) == {"NCCL"}
    assert not answers
    assert member_counts == [2, 0, 0]
