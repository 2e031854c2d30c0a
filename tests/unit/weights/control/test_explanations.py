"""Check the words for waits that usually stem from a mistake."""

from __future__ import annotations

from runtime.weights.control import messages, sources
from tests.unit.weights.control.rig import Rig


def test_a_name_that_nobody_publishes() -> None:
    rig = Rig(trainer=1, rollout=1)
    rig.publish(0)
    request = messages.BeginUpdate("polcy", rig.describe("rollout-0"), ("rollout-0",), "whole")
    assert rig.explain(rig.ask("rollout-0", request)).why == (
        "weights 'polcy': nobody has published weights of this name yet; "
        "the job has the weights 'policy'"
    )


def test_only_rank_0_publishes() -> None:
    rig = Rig(trainer=4, rollout=1)
    rig.announce("trainer-0", 0)
    reason = rig.explain(rig.begin("rollout-0"))
    assert reason.why == (
        "weights 'policy': no version is complete yet; waiting for trainer-[1-3] to publish "
        "version 0; if only trainer-0 should publish, write WeightSender(..., ranks=[0])"
    )
    assert reason.awaited.on == ("trainer-1", "trainer-2", "trainer-3")
    assert "ranks=[0]" in rig.explain(rig.wait_for_delivery()).why


def test_a_rank_that_waits_alone_also_learns_that_its_version_is_missing() -> None:
    rig = Rig(trainer=1, rollout=4)
    alone = rig.begin("rollout-0", ("rollout-0", "rollout-1"))
    assert rig.explain(alone).why.endswith(
        "waiting for rollout-1. Besides, nobody has published weights of this name yet"
    )

    rig.publish(0)
    assert rig.explain(alone).why.endswith("must call update(); waiting for rollout-1")

    early = rig.begin("rollout-2", ("rollout-2", "rollout-3"), min_version=1)
    reason = rig.explain(early)
    assert reason.why.endswith(
        "waiting for rollout-3. Besides, version 1 is needed, and the newest is 0; waiting for "
        "trainer-0 to publish"
    )
    assert reason.awaited.on == ("rollout-3",)


def test_the_senders_publish_different_versions() -> None:
    rig = Rig(trainer=3, rollout=1)
    for worker, version in zip(rig.roles["trainer"], [4, 4, 5], strict=True):
        rig.announce(worker, version)
    assert rig.explain(rig.wait_for_delivery()).why == (
        "weights 'policy': version 4 is not delivered: waiting for trainer-2 to publish version 4 "
        "(the senders are at different versions: trainer-[0-1] at 4, trainer-2 at 5)"
    )


def test_a_delivery_names_the_ranks_that_hold_it_up() -> None:
    rig = Rig(trainer=1, rollout=4)
    rig.publish(0)
    rig.begin("rollout-0", ("rollout-0", "rollout-1"))
    rig.begin("rollout-2")
    assert rig.explain(rig.wait_for_delivery()).why == (
        "weights 'policy': version 0 is not delivered: waiting for rollout-[1,3] to call "
        "update(), and for rollout-2 to finish update()"
    )


def test_a_rank_that_gives_up_its_update_is_awaited_again() -> None:
    rig = Rig(trainer=1, rollout=2)
    rig.publish(0)
    update = rig.begin("rollout-0", ("rollout-0", "rollout-1"))
    delivery = rig.wait_for_delivery()
    assert rig.explain(delivery).awaited.on == ("rollout-1",)

    rig.cancel(update)
    assert rig.explain(delivery).awaited.on == ("rollout-0", "rollout-1")


def test_each_stage_of_an_update_names_the_rank_that_is_behind() -> None:
    rig = Rig(trainer=1, rollout=2)
    replica = rig.roles["rollout"]
    rig.publish(3)
    delivery = rig.wait_for_delivery()
    first = rig.begin("rollout-0", replica)
    assert rig.explain(first).why.endswith("must call update(); waiting for rollout-1")
    assert rig.explain(delivery).why.endswith("waiting for rollout-1 to call update()")
    attempt = rig.begin("rollout-1", replica).answer.attempt
    assert rig.explain(delivery).why.endswith("waiting for rollout-[0-1] to finish update()")
    pinned = rig.pin("rollout-0", attempt)
    assert "rollout-1 of this replica to reach the sources of version 3" in rig.explain(pinned).why
    rig.pin("rollout-1", attempt)
    confirmed = rig.confirm("rollout-1", attempt)
    assert "rollout-0 of this replica to receive version 3" in rig.explain(confirmed).why


def test_a_replica_that_waits_for_its_turn_is_told_who_is_served(monkeypatch) -> None:
    monkeypatch.setattr(sources, "MAX_GROUPS_AT_SENDERS", 1)
    rig = Rig(trainer=1, rollout=2)
    rig.publish(3)
    rig.begin("rollout-0")
    waiting = rig.begin("rollout-1", layout="another")
    assert rig.explain(waiting).why.endswith("hold version 3 are busy sending to rollout-0")
