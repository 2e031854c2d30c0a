"""Check which sources a replica is sent to, and in which side groups it meets them."""

from __future__ import annotations

from collections import Counter

import pytest

from runtime.weights.control import messages
from runtime.weights.control.name_runs import shorten_names
from runtime.weights.control.sources import MAX_GROUPS_AT_SENDERS, MAX_PULLS_PER_PEER_REPLICA
from tests.unit.weights.control.rig import NAME, WAITING, Question, Rig, list_source_workers

PAIR = ("rollout-0", "rollout-1")


@pytest.fixture
def rig() -> Rig:
    rig = Rig(trainer=1, rollout=8, other=MAX_GROUPS_AT_SENDERS)
    rig.publish(0)
    return rig


def occupy_senders(rig: Rig) -> list[Question]:
    """Take all places at the senders, with replicas that are no peer replicas of the rollouts."""
    return [rig.begin(worker, layout="other") for worker in rig.roles["other"]]


def find_sources(rig: Rig, worker: str) -> list[str]:
    return list_source_workers(rig.begin(worker).answer)


def test_the_nearest_sources_come_first(rig: Rig) -> None:
    rig.hosts = dict.fromkeys(["rollout-0", "rollout-1"], "host of trainer-0")
    rig.hosts |= dict.fromkeys(["rollout-2", "rollout-3"], "second host")
    rig.update("rollout-0")
    assert list_source_workers(rig.update("rollout-2")) == ["trainer-0"]
    assert find_sources(rig, "rollout-3") == ["rollout-2"]
    occupy_senders(rig)
    assert find_sources(rig, "rollout-1") == ["trainer-0"]
    assert find_sources(rig, "rollout-4") == ["rollout-0"]


def test_replicas_are_spread_over_peer_replicas_and_wait_when_all_are_busy(rig: Rig) -> None:
    rig.update("rollout-0")
    rig.update("rollout-1")
    occupy_senders(rig)
    *served, waiting = [rig.begin(f"rollout-{rank}") for rank in range(2, 7)]
    peer_replicas = [list_source_workers(question.answer)[0] for question in served]
    assert peer_replicas[:2] == list(PAIR)
    assert Counter(peer_replicas) == dict.fromkeys(PAIR, MAX_PULLS_PER_PEER_REPLICA)
    assert "are busy sending to other-[0-7], rollout-[2-5]" in rig.explain(waiting).why
    rig.finish(("rollout-2",), served[0].answer.attempt)
    assert list_source_workers(waiting.answer) == ["rollout-2"]


def test_each_rank_fetches_from_the_peer_replicas_rank_of_its_place(rig: Rig) -> None:
    assert rig.update(*PAIR).has_peer_replicas
    rig.kill("trainer-0")
    orders = [question.answer for question in rig.begin_all(("rollout-2", "rollout-3"))]
    assert [list_source_workers(order) for order in orders] == [["rollout-0"], ["rollout-1"]]
    assert all(order.is_from_peer_replica for order in orders)
    assert rig.begin("rollout-4").answer == WAITING


def test_the_only_replica_has_no_peer_replicas() -> None:
    rig = Rig(trainer=1, rollout=2)
    rig.publish(0)
    assert not rig.update(*PAIR).has_peer_replicas


@pytest.mark.parametrize("reason", ["unshared", "closed", "lost", "emptied", "failed"])
def test_a_peer_replica_that_cannot_supply_is_not_offered(rig: Rig, reason: str) -> None:
    rig.update("rollout-0", share=reason != "unshared")
    rig.kill("trainer-0")
    if reason == "closed":
        rig.ask("rollout-0", messages.CloseReceiver(NAME))
    elif reason == "lost":
        rig.kill("rollout-0")
    elif reason == "emptied":
        rig.begin("rollout-0")
    elif reason == "failed":
        rig.fail("rollout-2", rig.begin("rollout-2").answer.attempt)
    assert rig.begin("rollout-1").answer == WAITING


def test_a_peer_replica_supplies_while_it_waits_for_a_later_version(rig: Rig) -> None:
    rig.update("rollout-0")
    rig.kill("trainer-0")
    assert rig.begin("rollout-0", held=1, held_version=0, min_version=1).answer == WAITING
    assert find_sources(rig, "rollout-1") == ["rollout-0"]


def test_senders_without_their_copy_are_not_offered_until_they_publish(rig: Rig) -> None:
    attempt = rig.begin("rollout-0").answer.attempt
    rig.fail("rollout-0", attempt, useless_sources=(rig.peers["trainer-0"],))
    waiting = rig.begin("rollout-0")
    assert waiting.answer == WAITING
    rig.publish(1)
    assert waiting.answer.version == 1


@pytest.mark.parametrize("ending", ["success", "failure", "loss", "new update", "freeze"])
def test_the_end_of_an_attempt_frees_its_place(rig: Rig, ending: str) -> None:
    attempt = occupy_senders(rig)[0].answer.attempt
    waiting = rig.begin("rollout-0")
    assert waiting.answer == WAITING
    if ending == "success":
        rig.finish(("other-0",), attempt)
    elif ending == "failure":
        rig.fail("other-0", attempt)
    elif ending == "loss":
        rig.kill("other-0")
    elif ending == "new update":
        rig.begin("other-0")
    else:
        rig.advance(30)
    assert waiting.answer.version == 0


def test_a_slow_attempt_that_reports_progress_keeps_its_place(rig: Rig) -> None:
    orders = occupy_senders(rig)
    waiting = rig.begin("rollout-0")
    for _ in range(3):
        rig.advance(20)
        for worker, order in zip(rig.roles["other"], orders, strict=True):
            rig.ask(worker, messages.ReportProgress(NAME, order.answer.attempt))
    assert waiting.answer == WAITING


def meet(
    rig: Rig, sources: list[list[str]], open_groups: list[str], *, succeed: bool = True
) -> list[messages.SideGroupSpec | None]:
    """Run an attempt in which each rank needs these `sources`, and return the ranks' groups."""
    replica = rig.roles["rollout"]
    attempt = rig.begin_all(replica)[0].answer.attempt
    questions = []
    for worker, senders, open_group in zip(replica, sources, open_groups, strict=True):
        runs = shorten_names(senders)
        questions.append(rig.pin(worker, attempt, group_sources=runs, open_group=open_group))
    for worker in replica:
        (rig.confirm if succeed else rig.fail)(worker, attempt)
    return [question.answer.group for question in questions]


def test_a_side_group_has_the_ranks_of_one_host_and_their_sources() -> None:
    rig = Rig(trainer=3, rollout=4)
    rig.hosts = dict.fromkeys(rig.roles["rollout"][:3], "shared host")
    rig.publish(0)
    sources = [["trainer-2"], ["trainer-0", "trainer-2"], [], ["trainer-1"]]
    first, second, mapping, far = meet(rig, sources, [""] * 4)
    assert first == second
    assert mapping is None
    assert first.members == tuple(map(rig.describe, [*PAIR, "trainer-0", "trainer-2"]))
    assert far.members == tuple(map(rig.describe, ["rollout-3", "trainer-1"]))
    assert far.id != first.id


def test_a_side_group_is_used_again_only_if_all_have_it_and_it_fits() -> None:
    rig = Rig(trainer=2, rollout=2)
    rig.hosts = dict.fromkeys(PAIR, "shared host")
    rig.publish(0)
    sources = [["trainer-0"], ["trainer-1"]]
    group = meet(rig, sources, ["", ""])[0]
    assert meet(rig, sources, [group.id, ""])[0].id != group.id
    assert meet(rig, [["trainer-0"]] * 2, [group.id] * 2)[0].id != group.id
    assert meet(rig, sources, [group.id] * 2, succeed=False)[0] == group
    assert meet(rig, sources, [group.id] * 2)[0].id != group.id


def test_a_side_group_is_made_anew_for_a_new_process_but_not_for_a_new_layout() -> None:
    rig = Rig(trainer=2, rollout=1)
    sources = [["trainer-0", "trainer-1"]]
    rig.publish(0)
    (group,) = meet(rig, sources, [""])
    rig.layout_digest = "another"
    rig.publish(1)
    assert meet(rig, sources, [group.id]) == [group]
    rig.restart("trainer-1")
    rig.publish(2)
    (new_group,) = meet(rig, sources, [group.id])
    assert new_group.id != group.id
    assert new_group.members[-1] == rig.describe("trainer-1")


def test_a_side_group_has_the_ranks_of_a_peer_replica_that_its_own_ranks_do_not_all_know() -> None:
    rig = Rig(trainer=1, rollout=4)
    first, second = rig.roles["rollout"][:2], rig.roles["rollout"][2:]
    rig.hosts = dict.fromkeys(rig.roles["rollout"], "shared host")
    rig.publish(0)
    rig.update(*first)
    attempt = rig.begin_all(second)[0].answer.attempt
    pins = [
        rig.pin(worker, attempt, group_sources=(peer_replica,))
        for worker, peer_replica in zip(second, first, strict=True)
    ]
    members = tuple(map(rig.describe, [*second, *first]))
    assert [pin.answer.group.members for pin in pins] == [members, members]


def test_a_follower_needs_no_place_at_the_senders_once_its_host_has_a_writer(rig: Rig) -> None:
    rig.hosts = dict.fromkeys(["rollout-0", "rollout-1", "rollout-2"], "second host")
    writer = rig.begin("rollout-0", may_follow=True)
    occupy_senders(rig)
    follower = rig.begin("rollout-1", may_follow=True)
    without_setting = rig.begin("rollout-2")
    on_another_host = rig.begin("rollout-3", may_follow=True)
    assert follower.answer == WAITING

    rig.pin("rollout-0", writer.answer.attempt, group_sources=("trainer-0",), is_writer=True)
    assert list_source_workers(follower.answer) == ["trainer-0"]
    assert without_setting.answer == on_another_host.answer == WAITING


def test_a_writer_that_fetches_changes_keeps_its_place_at_the_senders(rig: Rig) -> None:
    rig.hosts = {"rollout-0": "second host"}
    writer = rig.begin("rollout-0", may_follow=True)
    occupy_senders(rig)
    on_another_host = rig.begin("rollout-3", may_follow=True)
    rig.pin("rollout-0", writer.answer.attempt, is_writer=True)
    assert on_another_host.answer == WAITING


def test_a_replica_whose_retry_of_nccl_has_failed_keeps_its_place(rig: Rig) -> None:
    rig.hosts = {"rollout-0": "second host"}
    attempt = rig.begin("rollout-0").answer.attempt
    occupy_senders(rig)
    rig.fail("rollout-0", attempt, is_nccl_retry=True)
    attempt = rig.begin("rollout-0").answer.attempt
    rig.fail("rollout-0", attempt)
    assert rig.begin("rollout-0").answer == WAITING
