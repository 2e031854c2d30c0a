"""Check for whom a sender waits in `publish(wait=...)`, and what it is told."""

from __future__ import annotations

import pytest

from runtime.errors import MisuseError
from runtime.weights.control import messages
from runtime.weights.control.deliveries import MAX_FAILED_ATTEMPTS
from runtime.weights.control.messages import ReplicaDelivery
from tests.unit.weights.control.rig import NAME, WAITING, Question, Rig

PAIR = ("rollout-0", "rollout-1")


@pytest.fixture
def rig() -> Rig:
    """Return a job in which only the replica `PAIR` lacks the publication."""
    rig = Rig(trainer=2, rollout=3)
    rig.publish(0)
    rig.update("rollout-2", layout="other")
    return rig


def get_failure(question: Question) -> str:
    """Return why `PAIR` does not have the publication."""
    return question.answer[0].failure


def test_all_senders_wait_until_each_replica_has_the_publication(rig: Rig) -> None:
    waits = [rig.wait_for_delivery(worker) for worker in rig.roles["trainer"]]
    assert rig.explain(waits[0]).awaited.on == PAIR
    rig.update(*PAIR)
    expected = [ReplicaDelivery(PAIR, 20), ReplicaDelivery(("rollout-2",), 10)]
    assert [question.answer for question in waits] == [expected, expected]


def test_a_restarted_sender_does_not_wait_for_workers_that_their_role_goes_on_without() -> None:
    rig = Rig(trainer=1, rollout=2)
    rig.kill("rollout-1")
    rig.restart("trainer-0")
    rig.publish(0)
    rig.update("rollout-0")
    waiting = rig.wait_for_delivery()
    assert waiting.answer == WAITING
    rig.set_state("rollout-1", "restarting", "host unreachable", is_missing=True)
    failures = [outcome.failure for outcome in waiting.answer]
    assert failures == ["", "rollout-1 has no host (host unreachable)"]


def test_a_later_publication_counts_and_an_earlier_one_of_the_version_does_not(rig: Rig) -> None:
    rig.update(*PAIR)
    rig.publish(0)
    waiting = rig.wait_for_delivery()
    assert waiting.answer == WAITING
    rig.announce("trainer-0", 1)
    assert "not all senders hold version 0 any more" in get_failure(waiting)

    rig = Rig(trainer=1, rollout=1)
    rig.publish(0)
    waiting = rig.wait_for_delivery()
    rig.publish(1)
    rig.update("rollout-0")
    assert get_failure(waiting) == ""


def test_a_replica_that_got_the_publication_and_left_has_not_failed(rig: Rig) -> None:
    rig.update(*PAIR)
    rig.ask("rollout-0", messages.CloseReceiver(NAME))
    rig.kill("rollout-0", for_good=True)
    assert get_failure(rig.wait_for_delivery()) == ""


def test_a_replica_that_dies_is_left_out_until_it_updates_again(rig: Rig) -> None:
    rig.begin_all(PAIR)
    waiting = rig.wait_for_delivery()
    rig.restart("rollout-1")
    assert get_failure(waiting) == "rollout-1 has ended (SIGKILL)"
    assert get_failure(rig.wait_for_delivery()) == "rollout-1 has ended (SIGKILL)"
    rig.begin("rollout-1", PAIR)
    assert rig.wait_for_delivery().answer == WAITING


def test_restarted_senders_wait_for_workers_that_restart_with_them(rig: Rig) -> None:
    rig.restart(*rig.roles["rollout"], *rig.roles["trainer"])
    rig.publish(0)
    assert rig.explain(rig.wait_for_delivery()).awaited.on == rig.roles["rollout"]


def test_a_role_that_grows_or_is_removed_in_the_midst_of_a_wait(rig: Rig) -> None:
    waiting = rig.wait_for_delivery()
    rig.set_state("rollout-3", "expected")
    rig.update(*PAIR)
    assert "for rollout-3 (expected) to call update()" in rig.explain(waiting).why
    rig.set_state("rollout-3", "removed")
    assert len(waiting.answer) == 2


@pytest.mark.parametrize(
    "failure",
    [
        "rollout-0 has closed its receiver",
        "the update was refused: it broke",
        "rollout-[0-1] made no progress for 30 s",
        "rollout-1 made no progress for 30 s",
        "3 attempts have failed, the last with: it broke",
        "version 0 is lower than the min_version that this worker waits for",
    ],
)
def test_a_replica_that_cannot_get_the_publication_is_reported(rig: Rig, failure: str) -> None:
    waiting = rig.wait_for_delivery()
    attempt = rig.begin_all(PAIR)[0].answer.attempt
    if "closed" in failure:
        rig.ask("rollout-0", messages.CloseReceiver(NAME))
    elif "refused" in failure:
        rig.fail("rollout-0", attempt, "refused")
    elif failure.startswith("rollout-[0-1]"):
        rig.advance(30)
    elif failure.startswith("rollout-1"):
        rig.fail("rollout-0", attempt)
        rig.begin("rollout-0", PAIR)
        rig.advance(30)
    elif "attempts" in failure:
        for _ in range(MAX_FAILED_ATTEMPTS):
            assert waiting.answer == WAITING
            rig.fail("rollout-0", attempt)
            attempt = rig.begin_all(PAIR)[0].answer.attempt
    else:
        rig.begin_all(PAIR, min_version=1)
    assert get_failure(waiting) == failure


@pytest.mark.parametrize("ending", ["lost", "ended"])
def test_a_sender_does_not_wait_for_a_version_that_stays_incomplete(rig: Rig, ending: str) -> None:
    rig.announce("trainer-0", 1)
    waiting = rig.wait_for_delivery()
    assert rig.explain(waiting).awaited.on == ("trainer-1",)
    if ending == "lost":
        rig.kill("trainer-1")
    else:
        rig.ask("trainer-1", messages.EndPublishing(NAME))
    assert ending in get_failure(waiting)


def test_an_unknown_role_is_refused(rig: Rig) -> None:
    with pytest.raises(MisuseError, match="role 'rolout', but the job has rollout, trainer"):
        raise rig.wait_for_delivery(role="rolout").answer


def test_an_update_counts_for_the_worker_on_whose_behalf_it_was_made() -> None:
    rig = Rig(trainer=1, rollout=1, driver=2)
    engine = rig.roles["driver"]
    rig.publish(0)
    waiting = rig.wait_for_delivery()
    rig.update(*engine, on_behalf_of="rollout-0")
    assert waiting.answer == [ReplicaDelivery(("rollout-0",), 20)]

    rig.publish(1)
    waiting = rig.wait_for_delivery()
    assert "rollout-0 to call update()" in rig.explain(waiting).why
    rig.restart(*engine)
    assert "has ended (SIGKILL)" in get_failure(waiting)

    # The processes of another engine have taken over the names.
    rig.update(*engine, on_behalf_of="trainer-0")
    assert rig.wait_for_delivery().answer == WAITING
