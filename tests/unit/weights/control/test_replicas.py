"""Check when a replica fetches, keeps what it has, waits or fails."""

from __future__ import annotations

import pytest

from runtime.errors import MisuseError, PeerLostError
from runtime.weights.control import messages
from tests.unit.weights.control.rig import NAME, WAITING, Rig

PAIR = ("rollout-0", "rollout-1")


@pytest.fixture
def rig() -> Rig:
    """Return a job in which version 5 is the publication with the number 1."""
    rig = Rig(trainer=2, rollout=3)
    rig.publish(5)
    return rig


def test_a_replica_updates_unless_all_its_ranks_hold_the_newest(rig: Rig) -> None:
    rig.update(*PAIR)
    rig.restart("rollout-1")
    survivor = rig.begin("rollout-0", PAIR, held=1, held_version=5)
    rig.begin("rollout-1", PAIR)
    assert survivor.answer.version == 5


def test_a_repeated_or_lower_version_is_fetched(rig: Rig) -> None:
    for version in (5, 2):
        held = rig.update("rollout-0").publication
        rig.publish(version)
        assert rig.begin("rollout-0", held=held, held_version=5).answer.version == version


def test_the_highest_min_version_counts(rig: Rig) -> None:
    waiting = rig.begin("rollout-0", PAIR, min_version=6)
    rig.begin("rollout-1", PAIR, min_version=7)
    rig.publish(6)
    assert "version 7 is needed, and the newest is 6" in rig.explain(waiting).why
    rig.publish(7)
    assert waiting.answer.version == 7


def put_newest_out_of_reach(rig: Rig, trouble: str) -> None:
    if trouble == "mid-publish":
        rig.announce("trainer-0", 9)
    elif trouble == "freed":
        rig.ask("trainer-0", messages.WithdrawCopy(NAME))
    else:
        rig.kill("trainer-0", for_good=trouble == "gone")


@pytest.mark.parametrize("trouble", ["mid-publish", "freed", "down", "gone"])
def test_a_replica_that_has_the_newest_never_waits_for_trainers(rig: Rig, trouble: str) -> None:
    rig.update("rollout-0")
    put_newest_out_of_reach(rig, trouble)
    assert rig.begin("rollout-0", held=1, held_version=5, min_version=5).answer is None


@pytest.mark.parametrize("min_version", [None, 5])
@pytest.mark.parametrize("missed", [3, 5, 6])
@pytest.mark.parametrize("trouble", ["mid-publish", "freed", "down"])
def test_a_replica_that_has_missed_the_newest_waits_for_the_next(
    rig: Rig, trouble: str, missed: int, min_version: int | None
) -> None:
    rig.update("rollout-0")
    rig.publish(missed)
    put_newest_out_of_reach(rig, trouble)
    waiting = rig.begin("rollout-0", held=1, held_version=5, min_version=min_version)
    assert waiting.answer == WAITING
    rig.restart("trainer-0", "trainer-1")
    rig.publish(9)
    assert waiting.answer.version == 9


@pytest.mark.parametrize("missed", [[6], [5], [3, 6]])
def test_after_the_last_publish_a_replica_keeps_all_but_undone_weights(
    rig: Rig, missed: list[int]
) -> None:
    rig.update("rollout-0")
    for version in missed:
        rig.publish(version)
    put_newest_out_of_reach(rig, "gone")
    answer = rig.begin("rollout-0", held=1, held_version=5).answer
    assert answer is None if missed == [6] else isinstance(answer, PeerLostError)


@pytest.mark.parametrize("resumed_at", [3, 5])
def test_nobody_gets_the_newest_once_a_sender_has_gone_back(rig: Rig, resumed_at: int) -> None:
    rig.update("rollout-0")
    rig.restart("trainer-0", "trainer-1")
    assert rig.is_up_to_date(1)
    rig.announce("trainer-0", resumed_at)
    assert not rig.is_up_to_date(1)
    holder = rig.begin("rollout-0", held=1, held_version=5)
    peer_replica = rig.begin("rollout-1")
    assert "version 5 is being replaced; waiting for trainer-1" in rig.explain(holder).why
    rig.announce("trainer-1", resumed_at)
    assert (holder.answer.publication, peer_replica.answer.publication) == (2, 2)
    assert (rig.is_up_to_date(1), rig.is_up_to_date(2)) == (False, True)


def test_a_replica_that_cannot_reach_the_senders_tries_again(rig: Rig) -> None:
    rig.update("rollout-0")
    rig.publish(6)
    for _ in range(5):
        order = rig.begin("rollout-0", held=1, held_version=5).answer
        assert order.version == 6
        rig.fail("rollout-0", order.attempt)


def test_a_rank_that_gives_up_or_restarts_is_waited_for(rig: Rig) -> None:
    rig.cancel(rig.begin("rollout-1", PAIR))
    waiting = rig.begin("rollout-0", PAIR)
    rig.kill("rollout-1")
    assert "must call update(); waiting for rollout-1 (restarting)" in rig.explain(waiting).why
    rig.start("rollout-1")
    rig.begin("rollout-1", PAIR)
    assert waiting.answer.version == 5


def test_a_rank_that_is_gone_for_good_fails_the_others(rig: Rig) -> None:
    waiting = rig.begin("rollout-0", PAIR)
    rig.kill("rollout-1", for_good=True)
    for question in (waiting, rig.begin("rollout-0", PAIR)):
        assert isinstance(question.answer, PeerLostError)
        assert question.answer.cause == "SIGKILL"


def test_ranks_that_disagree_on_their_replica_all_hear_of_it(rig: Rig) -> None:
    waiting = rig.begin("rollout-0", PAIR)
    for question in (rig.begin("rollout-1"), waiting):
        assert isinstance(question.answer, MisuseError)
        assert "rollout-1 names rollout-1, but rollout-0 names rollout-0, rollout-1" in str(
            question.answer
        )


@pytest.mark.parametrize(
    "replica", [("rollout-1",), ("rollout-0", "rollout-9"), ("rollout-0", "rollout-0")]
)
def test_a_replica_that_cannot_exist_is_refused(rig: Rig, replica: tuple[str, ...]) -> None:
    before = rig.machine.dump()
    with pytest.raises(MisuseError, match="replica="):
        raise rig.begin("rollout-0", replica).answer
    assert rig.machine.dump() == before


def test_a_rank_is_in_one_update_at_a_time(rig: Rig) -> None:
    first = rig.begin("rollout-0", PAIR)
    assert "is in update() already" in str(rig.begin("rollout-0", PAIR).answer)
    assert first.answer == WAITING


def test_ranks_regroup_after_closing_and_after_a_restart(rig: Rig) -> None:
    rig.update(*PAIR)
    for worker in PAIR:
        rig.ask(worker, messages.CloseReceiver(NAME))
    rig.update("rollout-1")
    rig.restart("rollout-1")
    assert len(rig.update(*rig.roles["rollout"]).replica) == 3


def test_a_removed_role_leaves_nothing_behind(rig: Rig) -> None:
    rig.update(*PAIR)
    rig.begin("rollout-2")
    for worker in rig.roles["rollout"]:
        rig.set_state(worker, "removed")
    assert "rollout" not in repr(rig.machine.dump())
