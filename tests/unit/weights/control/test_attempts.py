"""Check the steps of an attempt, and that each kind of failure ends it for all ranks."""

from __future__ import annotations

import pytest

from runtime.errors import Closed, MisuseError
from runtime.weights.control import messages
from runtime.weights.control.messages import UNKNOWN_ATTEMPT, AttemptReport, TransferOrder
from tests.unit.weights.control.rig import NAME, WAITING, Rig, list_source_workers

PAIR = ("rollout-0", "rollout-1")
TRIO = (*PAIR, "rollout-2")


def start_attempt(replica: tuple[str, ...]) -> tuple[Rig, int]:
    rig = Rig(trainer=2, rollout=3)
    rig.publish(7)
    return rig, rig.begin_all(replica)[0].answer.attempt


def test_each_step_is_answered_when_all_ranks_have_reached_it() -> None:
    rig = Rig(trainer=2, rollout=2)
    rig.publish(7)
    first = rig.begin("rollout-0", PAIR)
    assert first.answer == WAITING
    second = rig.begin("rollout-1", PAIR)
    order = first.answer
    assert (order.version, order.attempt) == (7, second.answer.attempt)
    assert order.turn != second.answer.turn
    assert list_source_workers(order) == ["trainer-0", "trainer-1"]

    pinned = rig.pin("rollout-1", order.attempt)
    assert rig.explain(pinned).awaited.on == ("rollout-0",)
    assert rig.pin("rollout-0", order.attempt).answer == TransferOrder(AttemptReport())
    assert pinned.answer == TransferOrder(AttemptReport())

    confirmed = rig.confirm("rollout-0", order.attempt)
    assert (
        "waiting for rollout-1 of this replica to receive version 7" in rig.explain(confirmed).why
    )
    assert rig.confirm("rollout-1", order.attempt).answer == confirmed.answer == AttemptReport()
    assert rig.machine.get_deadline() is None

    again = rig.begin_all(PAIR, held=order.publication, held_version=7)
    assert [question.answer for question in again] == [None, None]


ENDINGS = {
    "failure": lambda rig, attempt: rig.fail("rollout-1", attempt),
    "missed order": lambda rig, attempt: rig.fail("rollout-1", 0),
    "loss": lambda rig, attempt: rig.kill("rollout-1"),
    "new update": lambda rig, attempt: rig.begin("rollout-1", TRIO),
    "close": lambda rig, attempt: rig.ask("rollout-1", messages.CloseReceiver(NAME)),
    "lost source": lambda rig, attempt: rig.kill("trainer-1"),
}


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_attempt_ends_for_ranks_that_wait_and_for_those_that_come_later(ending: str) -> None:
    rig, attempt = start_attempt(TRIO)
    waiting = rig.pin("rollout-0", attempt)
    ENDINGS[ending](rig, attempt)
    assert waiting.answer.report.outcome == "retry"
    assert rig.pin("rollout-2", attempt).answer == waiting.answer

    rig, attempt = start_attempt(TRIO)
    for worker in TRIO:
        rig.pin(worker, attempt)
    waiting = rig.confirm("rollout-0", attempt)
    ENDINGS[ending](rig, attempt)
    assert waiting.answer.outcome == "retry"
    assert rig.confirm("rollout-2", attempt).answer == waiting.answer


def test_a_cancelled_step_ends_the_attempt() -> None:
    rig, attempt = start_attempt(TRIO)
    waiting = rig.pin("rollout-0", attempt)
    rig.cancel(rig.pin("rollout-1", attempt))
    assert waiting.answer.report == AttemptReport("retry", "rollout-1 has abandoned the update")


def test_a_refusal_reaches_a_slow_rank_though_another_has_begun_again() -> None:
    rig, attempt = start_attempt(PAIR)
    rig.fail("rollout-0", attempt, "refused")
    rig.begin("rollout-0", PAIR)
    assert rig.pin("rollout-1", attempt).answer.report == AttemptReport("refused", "it broke")


def test_a_rank_with_pins_waits_for_a_frozen_one_only_until_the_stall_timeout() -> None:
    rig, attempt = start_attempt(PAIR)
    waiting = rig.pin("rollout-0", attempt)
    rig.advance(29)
    assert waiting.answer == WAITING
    rig.advance(1)
    assert waiting.answer.report == AttemptReport("retry", "rollout-1 made no progress for 30 s")


def test_a_silent_transfer_can_still_succeed() -> None:
    rig, attempt = start_attempt(("rollout-0",))
    rig.pin("rollout-0", attempt)
    rig.advance(1000)
    assert rig.confirm("rollout-0", attempt).answer == AttemptReport()


def test_closing_a_receiver_ends_its_own_wait() -> None:
    rig, attempt = start_attempt(PAIR)
    waiting = rig.pin("rollout-0", attempt)
    rig.ask("rollout-0", messages.CloseReceiver(NAME))
    assert isinstance(waiting.answer, Closed)


def test_a_step_out_of_turn_is_refused_and_changes_nothing() -> None:
    rig, attempt = start_attempt(PAIR)
    rig.pin("rollout-0", attempt)
    before = rig.machine.dump()
    assert isinstance(rig.pin("rollout-0", attempt).answer, MisuseError)
    assert isinstance(rig.confirm("rollout-1", attempt).answer, MisuseError)
    assert rig.machine.dump() == before


def test_a_rank_that_has_missed_its_order_ends_the_attempt_of_the_others() -> None:
    rig = Rig(trainer=1, rollout=2)
    rig.publish(0)
    order = rig.begin_all(rig.roles["rollout"])[0].answer
    pinned = rig.pin("rollout-0", order.attempt)
    rig.fail("rollout-1", UNKNOWN_ATTEMPT)
    assert pinned.answer.report.outcome == "retry"


def test_a_delivery_is_given_up_at_the_third_failure_since_the_last_success() -> None:
    rig = Rig(trainer=1, rollout=1)
    rig.publish(0)
    rig.fail("rollout-0", rig.begin("rollout-0").answer.attempt)
    rig.update("rollout-0")
    rig.publish(1)
    delivery = rig.wait_for_delivery()
    for _ in range(3):
        assert delivery.answer == "waiting"
        rig.fail("rollout-0", rig.begin("rollout-0").answer.attempt)
    assert delivery.answer[0].failure.startswith("3 attempts have failed")
