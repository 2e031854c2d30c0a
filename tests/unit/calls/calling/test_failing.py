"""Pauses of members that keep failing, with a clock that the test moves."""

from runtime.calls.calling.failing import FailingMembers
from runtime.calls.calling.routes import Route
from runtime.calls.outgoing import DEFAULT_OPTIONS, OutgoingCall
from runtime.wire.codec import Encoded

BOTH = ["w-0", "w-1"]


def start(members, target, now):
    call = OutgoingCall(
        1, target, "generate", Encoded(b"", []), DEFAULT_OPTIONS, print, Route(target, print)
    )
    members.record_start(call, now)
    return call


def list_usable(members, method, now):
    return [name for name in BOTH if not members.is_paused(name, method, now)]


def fail(members, target, now, times=1):
    for call in [start(members, target, now) for _ in range(times)]:
        call.callback = None
        members.record_answer(call, RuntimeError("broken"), now)


def test_only_three_failures_in_a_row_pause_a_member_and_only_for_that_method():
    members = FailingMembers()
    fail(members, "w-0", 0, times=2)
    members.record_answer(start(members, "w-0", 0), None, 0)
    fail(members, "w-0", 0, times=2)
    assert list_usable(members, "generate", 0) == BOTH
    fail(members, "w-0", 0)
    assert list_usable(members, "generate", 0) == ["w-1"]
    assert list_usable(members, "score", 0) == BOTH


def test_each_failed_trial_doubles_the_pause_and_a_result_ends_it():
    members = FailingMembers()
    fail(members, "w-0", 0, times=50)
    now = 0
    for pause_s in (1, 2, 4, 8, 16, 30, 30):
        assert list_usable(members, "generate", now + pause_s - 0.1) == ["w-1"]
        now += pause_s
        assert list_usable(members, "generate", now) == BOTH
        fail(members, "w-0", now)
    members.record_answer(start(members, "w-0", now), None, now)
    assert list_usable(members, "generate", now) == BOTH


def test_a_member_has_one_trial_at_a_time_and_another_after_a_cancelled_one():
    members = FailingMembers()
    fail(members, "w-0", 0, times=3)
    trial = start(members, "w-0", 1)
    assert list_usable(members, "generate", 100) == ["w-1"]
    trial.callback = None
    assert list_usable(members, "generate", 100) == BOTH
