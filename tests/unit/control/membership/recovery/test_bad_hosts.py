"""Hosts that are unfit are dropped, and ranks leave hosts on which they keep failing."""

import pytest

from runtime.control.membership.recovery.bad_hosts import LATE_HOST_TRIAL_S
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role, spread

SPARE = {"spare": True}
NO_ENTRY = {"code": 2, "error": {"type": "MisuseError", "message": "no module", "final": True}}
NO_LIBRARY = {"code": 1, "error": {"type": "ModuleNotFoundError", "message": "no module"}}
NO_FILE = {"code": 1, "error": {"type": "FileNotFoundError", "message": "no file"}}
NO_PROGRAM = {"code": 127, "cause": "no module"}
BUG = {"code": 1, "error": {"type": "ValueError", "message": "bad"}}


def stop_the_others(rig: Rig) -> list:
    """Let all obey that were asked to stop, and return what follows."""
    changes = []
    for name in [actor.name for actor in rig.machine._job.iter_actors() if actor.desired == "stop"]:
        changes += rig.exits(name, **STOPPED)
    return changes


def fail(rig: Rig, name: str, how: dict) -> list:
    return rig.exits(name, **how) + stop_the_others(rig)


def grown(most=0, nnodes=(2, 3), **more) -> Rig:
    """Return a job of two hosts that a third has just joined."""
    rig = Rig(spread("t", most=most, nnodes=nnodes, **more), nodes=[{}, {}])
    rig.joins("new")
    stop_the_others(rig)
    assert rig.where() == "t-0@h0 t-1@h1 t-2@new"
    return rig


@pytest.mark.parametrize("how", [NO_ENTRY, NO_LIBRARY, NO_PROGRAM])
def test_an_unfit_host_that_has_joined_is_dropped_without_a_restart(how):
    rig = grown()
    assert ops(fail(rig, "t-2", how)) == ["stop", "start"]
    assert rig.where() == "t-0@h0 t-1@h1"
    assert rig.said[-1] == "host new is dropped: unfit for t: no module"
    assert rig.emitted[-1]["attempt"] == 0


def test_two_unfit_hosts_that_join_one_after_the_other_are_both_dropped():
    rig = grown(nnodes=(2, 4))
    rig.joins("newer")
    stop_the_others(rig)
    rig.exits("t-2", **NO_ENTRY)
    rig.exits("t-3", at=rig.now, **NO_ENTRY)
    assert ops(stop_the_others(rig)) == ["start"]
    assert rig.where() == "t-0@h0 t-1@h1"


@pytest.mark.parametrize("policy", ["gang", "one"])
def test_an_unfit_spare_makes_way_for_the_next(policy):
    nodes = [{"role": "other"}, {}, SPARE, SPARE]
    rig = Rig(role("w", 2, policy, most=0, per_group=2), nodes=nodes)
    rig.loses(1)
    assert rig.where() == "w-0@h2 w-1@h2"
    fail(rig, "w-0", NO_ENTRY)
    assert (rig.where(), rig.ask("status")["stage"]) == ("w-0@h3 w-1@h3", "running")


def test_a_spare_is_told_to_stand_by_until_it_has_workers():
    rig = Rig(spread("t", most=0), nodes=[{}, {}, SPARE])
    assert not rig.ask("wanted", node=1, since=0).get("stands_by")
    desired = rig.ask("wanted", node=2, since=0)
    assert desired["stands_by"]
    assert desired["layout"] is not None
    rig.loses(1)
    stop_the_others(rig)
    assert not rig.ask("wanted", node=2, since=desired["version"]).get("stands_by")


def test_without_another_host_the_job_ends_with_what_the_spare_lacked():
    rig = Rig(spread("t", most=0), nodes=[{}, {}, SPARE])
    rig.loses(1)
    stop_the_others(rig)
    end = fail(rig, "t-1", NO_LIBRARY)[-1]
    assert (end["code"], end["first"]["host"]) == (1, "h2")
    assert end["reason"].startswith("no other host has room for t-1")


def test_the_last_spare_is_kept_while_a_restart_may_help():
    rig = Rig(spread("t", most=1), nodes=[{}, {}, SPARE, SPARE])
    rig.loses(1)
    stop_the_others(rig)
    fail(rig, "t-1", NO_FILE)
    assert (rig.where(), rig.emitted[-1]["attempt"]) == ("t-0@h0 t-1@h3", 0)
    fail(rig, "t-1", NO_FILE)
    assert (rig.where(), rig.emitted[-1]["attempt"]) == ("t-0@h0 t-1@h3", 1)
    end = fail(rig, "t-1", NO_FILE)[-1]
    assert (end["code"], end["first"]["host"]) == (1, "h3")


def test_the_last_spare_is_dropped_if_the_job_may_wait_for_another_host():
    rig = Rig(spread("t", most=1), nodes=[{}, {}, SPARE], join_timeout_s=600.0)
    rig.loses(1)
    stop_the_others(rig)
    fail(rig, "t-1", NO_FILE)
    assert "host h2 is dropped: unfit for t: no file" in rig.said[-2]
    assert ops(rig.joins("new")) == ["start"]


@pytest.mark.parametrize("how", [NO_ENTRY, NO_LIBRARY])
def test_a_program_that_is_broken_on_an_old_host_too_costs_no_host(how):
    rig = grown()
    rig.exits("t-2", **how)
    rig.exits("t-0", at=rig.now, **how)
    assert end_of(stop_the_others(rig))["lost_hosts"] == []


@pytest.mark.parametrize(
    ("name", "how", "later_s"),
    [
        ("t-0", NO_ENTRY, 0),
        ("t-2", BUG, 0),
        ("t-2", NO_LIBRARY | {"step": 3}, 0),
        ("t-2", NO_LIBRARY, LATE_HOST_TRIAL_S),
    ],
)
def test_other_failures_are_the_programs(name, how, later_s):
    rig = grown()
    rig.now += later_s
    end = fail(rig, name, how)[-1]
    assert (end["first"]["name"], end["lost_hosts"]) == (name, [])


def test_a_host_of_the_launch_is_not_on_trial_for_a_role_that_moves_there():
    rig = Rig(role("w", 1, "one"), nodes=[{"role": "other"}, {}, {}])
    assert rig.where() == "w-0@h1"
    rig.loses(1)
    rig.joins("new")
    fail(rig, "w-0", NO_LIBRARY)
    assert (rig.where(), rig.emitted[-1]["attempt"]) == ("w-0@h2", 1)


def test_a_node_that_came_before_the_start_is_not_on_trial():
    rig = Rig(spread("t"), nodes=[{}], fewest=2, most=2, join_timeout_s=600)
    rig.joins("second")
    fail(rig, "t-1", NO_LIBRARY)
    fail(rig, "t-1", NO_LIBRARY)
    assert (rig.where(), rig.emitted[-1]["attempt"]) == ("t-0@h0 t-1@second", 2)


@pytest.mark.parametrize("how", [KILLED, BUG])
@pytest.mark.parametrize(("rank", "where"), [(0, "t-0@h2 t-1@h1"), (1, "t-0@h0 t-1@h2")])
def test_a_rank_that_fails_twice_on_a_host_moves_to_the_spare(how, rank, where):
    rig = Rig(spread("t", most=2), nodes=[{"has_launcher": True}, {}, SPARE])
    fail(rig, f"t-{rank}", how)
    assert rig.where() == "t-0@h0 t-1@h1"
    assert ops(fail(rig, f"t-{rank}", how)) == ["stop", "start"]
    assert rig.where() == where
    assert f"t-{rank} has failed 2 times on h{rank}: moving t-{rank} to h2" in rig.said
    assert f"h2 is not a hot spare any more; h{rank} stays in the job" in rig.said


def test_a_rank_without_restarts_left_takes_no_spare():
    rig = Rig(spread("t", most=1), nodes=[{}, {}, SPARE])
    fail(rig, "t-1", KILLED)
    assert fail(rig, "t-1", KILLED)[-1]["code"] == 137
    assert rig.where() == "t-0@h0 t-1@h1"


def test_a_free_host_stands_in_and_the_role_does_not_grow_back():
    rig = Rig(spread("t", most=9, nnodes=(1, 2)))
    rig.joins("free")
    for _ in range(2):
        fail(rig, "t-1", KILLED)
    assert rig.where() == "t-0@h0 t-1@free"
    fail(rig, "t-0", KILLED)
    assert rig.where() == "t-0@h0 t-1@free"


def test_a_bug_that_follows_its_rank_takes_one_spare_and_ends_the_job_in_time():
    rig = Rig(spread("t", most=9), nodes=[{}, {}, SPARE, SPARE, SPARE])
    for _ in range(9):
        assert ops(fail(rig, "t-1", BUG)) == ["stop", "start"]
    assert [node["spare"] for node in rig.ask("status")["nodes"][2:]] == [False, True, True]
    assert fail(rig, "t-1", BUG)[-1]["restarts"] == 9


def test_a_bug_of_all_hosts_takes_no_spare():
    rig = Rig(spread("t", "one", most=5), nodes=[{}, {}, SPARE])
    for name in ["t-0", "t-1"] * 5:
        fail(rig, name, BUG)
    assert rig.where() == "t-0@h0 t-1@h1"


def test_the_host_that_was_left_is_the_last_resort_when_another_is_lost():
    rig = Rig(spread("t"), nodes=[{}, {}, SPARE, SPARE])
    for _ in range(2):
        fail(rig, "t-1", KILLED)
    for lost, where in [(2, "t-0@h0 t-1@h3"), (3, "t-0@h0 t-1@h1")]:
        rig.loses(lost)
        stop_the_others(rig)
        assert rig.where() == where


@pytest.mark.parametrize("policy", ["one", "gang"])
def test_what_is_collocated_moves_along_once_it_has_ended(policy):
    together = {"collocation": "r+t", "accelerator": 0.5}
    gpu = {"devices": ["0"]}
    rollout = role("r", 2, policy, most=0, driver=False, **together)
    rig = Rig(spread("t", **together), rollout, nodes=[gpu, gpu, gpu | SPARE])
    fail(rig, "t-1", KILLED)
    assert "start" not in ops(fail(rig, "t-1", KILLED))
    if policy == "gang":
        assert rig.exits("r-0", **WELL) == []
    assert ops(rig.exits("r-1", **WELL)) == ["start", "start"]
    assert rig.where() == "t-0@h0:0 t-1@h2:0 r-0@h0:0 r-1@h2:0"


def test_other_roles_stay_on_the_host_that_a_rank_leaves():
    rig = Rig(spread("t"), role("queue", 2, "one"), nodes=[{}, {}, SPARE])
    for _ in range(2):
        changes = fail(rig, "t-1", KILLED)
    assert {change["role"] for change in changes} == {"t"}
    assert rig.where() == "t-0@h0 t-1@h2 queue-0@h0 queue-1@h1"


def test_the_other_actors_of_its_role_leave_the_host_with_it():
    rig = Rig(role("w", 2, "one", most=2), nodes=[{}, SPARE])
    for _ in range(2):
        fail(rig, "w-0", KILLED)
    assert rig.where() == "w-0@h1 w-1@h1"
    assert [event["attempt"] for event in rig.emitted] == [1, 2, 0]


@pytest.mark.parametrize("report", ["returned", "handover"])
def test_a_program_that_has_returned_is_not_run_again_to_leave_a_host(report):
    rig = Rig(role("w", 2, "one", most=2), nodes=[{}, SPARE])
    rig.tell(rig.peers["w-1"], op=report)
    for _ in range(2):
        changes = rig.exits("w-0", **KILLED)
    assert ops(changes) == ["start"]
    assert rig.where() == "w-0@h0 w-1@h0"
