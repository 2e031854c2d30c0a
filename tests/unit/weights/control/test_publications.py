"""Check how announcements become publications, and who may make them."""

from __future__ import annotations

import msgpack
import pytest

from runtime.errors import Closed, MisuseError, PeerLostError
from runtime.weights.control import messages
from runtime.weights.control.publications import MAX_OPEN_SETS
from tests.unit.weights.control.rig import NAME, WAITING, Rig, list_source_workers


def end_publishing(rig: Rig, *workers: str) -> None:
    for worker in workers:
        rig.ask(worker, messages.EndPublishing(NAME))


def test_the_newest_is_the_last_publication_and_outlives_its_senders() -> None:
    rig = Rig(trainer=2)
    rig.announce("trainer-0", 9)
    assert rig.get_newest() is None
    rig.announce("trainer-1", 9)
    rig.restart("trainer-0", "trainer-1")
    assert rig.get_newest() == 9
    rig.publish(3)
    assert rig.get_newest() == 3


@pytest.mark.parametrize("lead", [2, MAX_OPEN_SETS + 5])
@pytest.mark.parametrize("step", [0, 1], ids=["one version", "rising versions"])
def test_a_slow_sender_is_matched_publish_by_publish(lead: int, step: int) -> None:
    rig = Rig(trainer=2, rollout=1)
    waiting = rig.begin("rollout-0")
    for index in range(lead):
        rig.announce("trainer-0", index * step)
    for index in range(lead):
        assert waiting.answer == WAITING
        rig.announce("trainer-1", index * step)
    assert waiting.answer.version == (lead - 1) * step


def test_a_sender_that_begins_late_is_matched_by_the_version() -> None:
    rig = Rig(trainer=2)
    for version in range(2 * MAX_OPEN_SETS):
        rig.announce("trainer-0", version)
    rig.publish(1000)
    assert rig.get_newest() == 1000


def test_a_restarted_sender_completes_no_set_of_the_time_before() -> None:
    rig = Rig(trainer=2)
    rig.publish(0)
    rig.announce("trainer-0", 1)
    rig.restart("trainer-1")
    rig.announce("trainer-1", 1)
    assert rig.get_newest() == 0
    rig.announce("trainer-0", 1)
    assert rig.get_newest() == 1


@pytest.mark.parametrize("publishers", [("trainer-0", "trainer-1"), ("trainer-0",)])
def test_the_state_does_not_grow_with_the_publishes(publishers: tuple[str, ...]) -> None:
    rig = Rig(trainer=2)
    sizes = []
    for first in (1000, 5000):
        for version in range(first, first + 3 * MAX_OPEN_SETS):
            for worker in publishers:
                rig.announce(worker, version)
        sizes.append(len(msgpack.packb(rig.machine.dump())))
    assert sizes[0] == sizes[1]


def test_senders_that_disagree_are_told_what_to_write() -> None:
    rig = Rig(trainer=2, critic=1)
    rig.announce("trainer-0", 0)
    before = rig.machine.dump()
    refusals = {
        "pass the same ranks=": rig.announce("trainer-1", 0, ("trainer-1",)),
        "give its WeightSender another name": rig.announce("critic-0", 0),
        "add its rank to ranks=": rig.announce("trainer-1", 0, ("trainer-0",)),
        "list each rank only once": rig.announce("trainer-1", 0, ("trainer-1", "trainer-7")),
    }
    for advice, question in refusals.items():
        assert isinstance(question.answer, MisuseError)
        assert advice in str(question.answer)
    assert rig.machine.dump() == before


def test_another_role_takes_over_from_senders_that_have_ended() -> None:
    rig = Rig(sft=2, trainer=1, rollout=1)
    rig.publish(5, "sft")
    end_publishing(rig, "sft-0", "sft-1")
    rig.publish(0)
    rig.kill("sft-0", for_good=True)
    assert list_source_workers(rig.update("rollout-0")) == ["trainer-0"]
    assert rig.begin("rollout-0", min_version=1).answer == WAITING


def test_an_elastic_role_publishes_again_with_another_size() -> None:
    rig = Rig(trainer=3, rollout=1)
    rig.publish(5)
    waiting = rig.begin("rollout-0", min_version=6)
    for worker in rig.roles["trainer"]:
        rig.kill(worker)
    rig.add_role("trainer", 2)
    rig.set_state("trainer-2", "removed")
    rig.publish(6)
    assert list_source_workers(waiting.answer) == ["trainer-0", "trainer-1"]


def test_after_the_end_the_last_version_is_served_and_no_other_is_awaited() -> None:
    rig = Rig(trainer=2, rollout=2)
    rig.announce("trainer-0", 5)
    last = rig.begin("rollout-0")
    further = rig.begin("rollout-1", min_version=6)
    end_publishing(rig, "trainer-0")
    assert last.answer == WAITING
    rig.announce("trainer-1", 5)
    assert last.answer.version == 5
    assert isinstance(further.answer, Closed)
    assert "trainer-0 stopped publishing; the last was version 5" in str(further.answer)

    # An orderly end stays one when the processes are gone.
    end_publishing(rig, "trainer-1")
    rig.kill("trainer-0", for_good=True)
    assert isinstance(rig.begin("rollout-1").answer, Closed)


def test_senders_that_end_without_a_version_close_the_waits() -> None:
    rig = Rig(trainer=2, rollout=1)
    waiting = rig.begin("rollout-0")
    end_publishing(rig, "trainer-0")
    assert waiting.answer == WAITING
    end_publishing(rig, "trainer-1")
    assert isinstance(waiting.answer, Closed)


def test_new_senders_in_the_same_processes_undo_the_end() -> None:
    rig = Rig(trainer=2, rollout=1)
    rig.publish(0)
    end_publishing(rig, "trainer-0", "trainer-1")
    rig.announce("trainer-0", 1)
    assert rig.wait_for_delivery().answer == WAITING
    assert rig.begin("rollout-0", min_version=1).answer == WAITING


@pytest.mark.parametrize("state", ["failed", "removed"])
def test_senders_are_waited_for_until_they_are_gone_for_good(state: str) -> None:
    rig = Rig(trainer=1, rollout=1)
    rig.publish(0)
    rig.kill("trainer-0")
    waiting = rig.begin("rollout-0")
    assert "waiting for trainer-0 (restarting) to publish" in rig.explain(waiting).why
    rig.set_state("trainer-0", state)
    assert isinstance(waiting.answer, PeerLostError)
    assert "trainer-0 is gone for good" in str(waiting.answer)

    rig.add_role("trainer", 1)
    assert rig.begin("rollout-0").answer == WAITING
