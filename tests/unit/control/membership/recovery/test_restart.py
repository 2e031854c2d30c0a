"""Restart policies: reports in, changes of the wanted state out."""

from __future__ import annotations

import math
from collections.abc import Callable

import pytest

from runtime.base.messages import decode, encode
from runtime.control.commits.events import SaveCommitted
from runtime.control.membership.events import ActorsRestarting
from runtime.errors import MisuseError
from runtime.job import Entry, JobSpec, Restart, RoleSpec
from runtime.job_toml import job_from_toml
from runtime.plan.job_setup import make_role_descriptions
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role, spread


def test_a_restarted_gang_gets_a_new_port() -> None:
    rig = Rig(spread("trainer"))
    rig.tell(op="port", peer=rig.peers["trainer-0"], port=29500)
    rig.exits("trainer-0", **KILLED)
    (start,) = rig.exits("trainer-1", **STOPPED)
    _, port = start["master"]
    assert port == 0  # The ranks wait until the agent of rank 0 has chosen one.


def test_begin_starts_every_role_at_its_first_incarnation() -> None:
    rig = Rig(role("trainer", 2), role("judge", 1))
    assert [(d["role"], d["actors"]) for d in rig.first] == [
        ("trainer", {"trainer-0": 0, "trainer-1": 0}),
        ("judge", {"judge-0": 0}),
    ]


def test_begin_twice_is_refused() -> None:
    rig = Rig(role("a", 1))
    with pytest.raises(MisuseError, match="begun"):
        rig.tell(op="begin", settings={}, nodes=[], roles=[role("a", 1)], address="a")


def test_the_job_ends_with_0_when_all_have_returned() -> None:
    rig = Rig(role("trainer", 2), timeout_s=50.0)
    assert rig.exits("trainer-0", **WELL) == []
    end = end_of(rig.exits("trainer-1", **WELL))
    assert (end["code"], end["first"], end["others"]) == (0, None, [])
    assert rig.machine.get_deadline() is None


def test_roles_that_are_no_drivers_are_stopped_at_the_end() -> None:
    rig = Rig(role("trainer", 1), role("judge", 2, driver=False))
    (stop,) = rig.exits("trainer-0", **WELL)
    assert (stop["op"], stop["names"], stop["grace_s"]) == ("stop", ["judge-0", "judge-1"], 60.0)
    assert rig.exits("judge-0", code=0, signal=15, cause="SIGTERM") == []
    assert end_of(rig.exits("judge-1", code=3, signal=0, cause="exit 3"))["code"] == 0


def test_a_save_that_fails_at_the_end_of_a_job_fails_the_job() -> None:
    rig = Rig(role("trainer", 1), role("judge", 2, driver=False))
    rig.exits("trainer-0", **WELL)
    assert rig.raises("judge-0", kind="runtime.errors.CheckpointError") == []
    end = end_of(rig.exits("judge-1", code=0, signal=15, cause="SIGTERM", stopped=True))
    assert (end["code"], end["first"]["name"], end["others"]) == (1, "judge-0", [])
    assert end["reason"] == "judge-0 could not save at the end of the job"


def test_a_role_may_have_no_limit_on_its_restarts_and_hosts() -> None:
    entry = Entry("script", "train.py")
    unlimited = RoleSpec(
        "w", "elastic", entry, restart=Restart("gang", math.inf), nnodes=(1, math.inf)
    )
    (description,) = make_role_descriptions(JobSpec("job", {"w": unlimited}))
    rig = Rig(encode(description), nodes=[{}])
    for incarnation in range(1, 6):
        (start,) = rig.exits("w-0", **KILLED)
        assert start["actors"] == {"w-0": incarnation}
    assert decode(rig.emitted[-1], ActorsRestarting).max == math.inf


def test_a_gang_restarts_whole_once_all_have_stopped() -> None:
    rig = Rig(role("trainer", 3))
    (stop,) = rig.exits("trainer-1", **KILLED)
    assert (stop["op"], stop["names"], stop["grace_s"]) == ("stop", ["trainer-0", "trainer-2"], 2.0)
    assert rig.exits("trainer-0", code=143, signal=0, cause="exit 143") == []
    (start,) = rig.exits("trainer-2", code=0, signal=9, cause="SIGKILL")
    assert start["op"] == "start"
    assert start["actors"] == {"trainer-0": 1, "trainer-1": 1, "trainer-2": 1}
    assert rig.emitted[-1]["failure"]["name"] == "trainer-1"


def test_one_that_is_killed_after_its_return_has_finished() -> None:
    rig = Rig(role("trainer", 2))
    rig.tell(rig.peers["trainer-0"], op="returned")
    assert rig.exits("trainer-0", **KILLED) == []
    assert end_of(rig.exits("trainer-1", **WELL))["code"] == 0


def test_one_that_is_killed_while_it_hands_its_items_over_fails_the_job() -> None:
    rig = Rig(role("trainer", 1))
    rig.tell(rig.peers["trainer-0"], op="handover")
    end = end_of(rig.exits("trainer-0", **KILLED))
    assert end["code"] == 137
    assert "its program had returned" in end["reason"]


def test_one_that_had_returned_starts_again_with_its_gang() -> None:
    rig = Rig(role("trainer", 2))
    rig.exits("trainer-0", **WELL)
    (start,) = rig.exits("trainer-1", **KILLED)
    assert start["actors"] == {"trainer-0": 1, "trainer-1": 1}


def test_another_role_is_not_touched_by_a_gang_restart() -> None:
    rig = Rig(role("trainer", 2), role("judge", 1))
    (stop,) = rig.exits("trainer-0", **KILLED)
    assert stop["names"] == ["trainer-1"]


def test_a_gang_fails_when_its_budget_is_used_up() -> None:
    rig = Rig(role("trainer", 1, most=1))
    assert ops(rig.exits("trainer-0", **KILLED)) == ["start"]
    end = end_of(rig.exits("trainer-0", **KILLED))
    assert end["code"] == 137
    assert (end["first"]["incarnation"], end["first"]["signal"]) == (1, 9)
    assert end["others"] == []


def test_policy_one_restarts_only_the_one_and_counts_for_each() -> None:
    rig = Rig(role("w", 2, policy="one", most=1))
    (start,) = rig.exits("w-0", **KILLED)
    assert start["actors"] == {"w-0": 1}
    (start,) = rig.exits("w-1", **KILLED)
    assert start["actors"] == {"w-1": 1}
    (stop,) = rig.exits("w-0", **KILLED)
    assert (stop["op"], stop["names"]) == ("stop", ["w-1"])


def test_policy_never_ends_the_job_with_the_failing_code() -> None:
    rig = Rig(role("w", 2, policy="never", most=0))
    (stop,) = rig.exits("w-1", code=3, signal=0, cause="exit 3")
    assert stop["names"] == ["w-0"]
    end = end_of(rig.exits("w-0", code=0, signal=15, cause="SIGTERM"))
    assert (end["code"], end["first"]["name"], end["others"]) == (3, "w-1", [])


def test_the_earliest_error_is_the_first_failure_not_the_first_exit() -> None:
    rig = Rig(role("w", 2, policy="never"))
    rig.raises("w-1", text="connection closed", at=90.5)
    end = end_of(rig.raises("w-0", text="the true one", at=90.1))
    assert end["first"]["name"] == "w-0"
    assert [other["name"] for other in end["others"]] == ["w-1"]


def test_a_death_by_signal_goes_before_an_error_of_the_same_moment() -> None:
    rig = Rig(role("w", 2, policy="never"))
    rig.raises("w-1", at=90.00)
    end = end_of(rig.exits("w-0", at=90.05, **KILLED))
    assert (end["first"]["name"], end["code"]) == ("w-0", 137)
    assert [other["name"] for other in end["others"]] == ["w-1"]


@pytest.mark.parametrize(("code", "signal"), [(0, 15), (3, 0), (0, 6), (0, 9)])
def test_an_end_that_the_agent_brought_about_is_no_failure(code: int, signal: int) -> None:
    rig = Rig(role("w", 2, policy="never"))
    rig.raises("w-1", at=90.00)
    end = end_of(rig.exits("w-0", at=90.05, code=code, signal=signal, stopped=True))
    assert (end["first"]["name"], end["others"]) == ("w-1", [])


def test_an_error_that_tells_of_anothers_death_is_its_consequence() -> None:
    rig = Rig(role("w", 11, policy="never", most=0))
    gone = "runtime.errors.PeerLostError"
    rig.raises("w-2", kind=gone, text="w-10 on here is gone", blames=["w-10"], at=90.0)
    for rank in (0, 1, *range(3, 10)):
        rig.exits(f"w-{rank}", code=0, signal=15, cause="SIGTERM")
    end = end_of(rig.raises("w-10", at=90.2))
    assert end["first"]["name"] == "w-10"
    assert [other["name"] for other in end["others"]] == ["w-2"]


def test_w_1_is_not_named_by_an_error_about_w_10() -> None:
    rig = Rig(role("w", 1, policy="one"), role("w-1", 1, policy="one"), role("x", 1, "never", 0))
    rig.exits("w-0", **KILLED)
    rig.raises("x-0", kind="PeerLostError", text="w-00 is gone", blames=["w-00"])
    rig.exits("w-0", code=0, signal=15, cause="SIGTERM")
    end = end_of(rig.exits("w-1-0", code=0, signal=15, cause="SIGTERM"))
    assert end["first"]["name"] == "x-0"


def test_the_cause_of_a_lost_peer_is_found_though_it_was_restarted() -> None:
    rig = Rig(role("trainer", 1, policy="one"), role("judge", 1, policy="never", most=0))
    rig.exits("trainer-0", **KILLED)
    rig.raises(
        "judge-0", kind="PeerLostError", text="trainer-0 is gone: SIGKILL", blames=["trainer-0"]
    )
    end = end_of(rig.exits("trainer-0", code=0, signal=15, cause="SIGTERM"))
    assert (end["first"]["name"], end["code"]) == ("trainer-0", 137)


def test_what_a_worker_does_after_it_was_asked_to_stop_is_no_failure() -> None:
    rig = Rig(role("w", 2, policy="never", most=0))
    rig.exits("w-0", code=3, signal=0, cause="exit 3")
    end = end_of(rig.raises("w-1", kind="KeyboardInterrupt"))
    assert end["others"] == []


def test_the_same_error_at_the_same_step_is_not_tried_a_fourth_time() -> None:
    rig = Rig(role("w", 1, most=9))
    for step in (6, 7, 7):
        assert ops(rig.raises("w-0", step=step)) == ["start"]
    end = end_of(rig.raises("w-0", step=7))
    assert "same error at step 7 in 3 attempts" in end["reason"]
    assert end["code"] == 1


@pytest.mark.parametrize("steps", [(7, 7, 8), (None, None, None)])
def test_other_steps_or_none_at_all_use_the_whole_budget(steps: tuple[int | None, ...]) -> None:
    rig = Rig(role("w", 1, most=9))
    assert [ops(rig.raises("w-0", step=step)) for step in steps] == [["start"]] * 3


def test_only_errors_of_one_and_the_same_are_the_same() -> None:
    rig = Rig(role("w", 2, policy="one", most=9))
    for name in ("w-0", "w-1", "w-0", "w-1"):
        assert ops(rig.raises(name, step=7)) == ["start"]
    for _ in range(3):
        assert ops(rig.exits("w-0", step=8, **KILLED)) == ["start"]


def test_of_very_many_failures_the_latest_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runtime.control.membership.recovery.restart._MAX_FAILURES_KEPT", 8)
    rig = Rig(role("w", 1, policy="one", most=999))
    for _ in range(12):
        rig.exits("w-0", **KILLED)
    state = rig.machine.dump()
    assert [failure["incarnation"] for failure in state["failures"]] == list(range(4, 12))
    assert len(state["roles"]["w"]["counted_failures"]) == 8


def test_a_stop_from_outside_gives_its_own_code() -> None:
    rig = Rig(role("w", 2))
    (stop,) = rig.tell(op="stop", reason="Ctrl-C", code=130)
    assert (stop["names"], stop["why"]) == (["w-0", "w-1"], "Ctrl-C")
    rig.exits("w-0", code=143, signal=0, cause="exit 143")
    end = end_of(rig.raises("w-1"))
    assert (end["code"], end["first"]) == (130, None)


def test_a_stop_during_a_gang_restart_starts_nothing_any_more() -> None:
    rig = Rig(role("w", 2))
    rig.exits("w-0", **KILLED)
    assert rig.tell(op="stop", reason="Ctrl-C", code=130) == []
    assert end_of(rig.exits("w-1", code=0, signal=15, cause="SIGTERM"))["code"] == 130


def test_kill_goes_to_all_that_live_also_while_stopping() -> None:
    rig = Rig(role("w", 2))
    rig.tell(op="stop", reason="Ctrl-C", code=130)
    rig.exits("w-0", **WELL)
    (kill,) = rig.tell(op="kill", reason="Ctrl-C", code=130)
    assert (kill["op"], kill["names"]) == ("kill", ["w-1"])


def test_the_time_limit_stops_the_job_with_124() -> None:
    rig = Rig(role("w", 1), timeout_s=5.0)
    assert rig.machine.get_deadline() == 105.0
    assert rig.machine.tick(104.0) == []
    (stop,) = rig.sent(rig.machine.tick(105.0))
    assert stop["op"] == "stop"
    assert rig.machine.get_deadline() == 165.0, "only the time to stop is left"
    end = end_of(rig.exits("w-0", code=0, signal=15, cause="SIGTERM"))
    assert end["code"] == 124
    assert rig.machine.get_deadline() is None


def test_a_report_on_an_older_incarnation_changes_nothing() -> None:
    rig = Rig(role("w", 1))
    rig.exits("w-0", **KILLED)
    assert rig.tell(op="exited", peer="w-0.00000000", **WELL) == []


def test_a_second_report_on_the_same_end_changes_nothing() -> None:
    rig = Rig(role("w", 2))
    rig.exits("w-0", **WELL)
    assert rig.exits("w-0", **KILLED) == []
    assert end_of(rig.exits("w-1", **WELL))["code"] == 0


def test_status_says_how_the_job_stands_and_since_when() -> None:
    rig = Rig(role("w", 2))
    rig.now = 107.0
    status = rig.ask("status")
    assert (status["stage"], status["since_s"], status["code"]) == ("running", 7.0, None)
    assert [actor["state"] for actor in status["members"]] == ["starting"] * 2
    rig.tell(op="stop", reason="Ctrl-C", code=130)
    rig.now = 109.0
    status = rig.ask("status")
    assert (status["stage"], status["since_s"], status["code"]) == ("stopping", 2.0, 130)
    assert status["reason"] == "Ctrl-C"


def test_a_lost_agent_takes_its_workers_with_it() -> None:
    rig = Rig(role("w", 1, policy="never", most=0))
    end = end_of(rig.sent(rig.machine.handle_loss("agent-0", "host unreachable", 101.0)))
    assert (end["code"], end["first"]["cause"]) == (69, "host unreachable")


def test_two_gangs_restart_at_once_and_each_by_itself() -> None:
    rig = Rig(role("a", 2), role("b", 2))
    for name in ("a-0", "b-0"):
        rig.exits(name, **KILLED)
    for name in ("a", "b"):
        (start,) = rig.exits(f"{name}-1", code=0, signal=15, cause="SIGTERM")
        assert start["actors"] == {f"{name}-0": 1, f"{name}-1": 1}
    assert [event["failure"]["name"] for event in rig.emitted] == ["a-0", "b-0"]


@pytest.mark.parametrize("policy", ["gang", "one"])
def test_after_a_restart_it_counts_again_what_fails_before_the_next_stop(policy: str) -> None:
    rig = Rig(role("w", 2, policy, most=1))
    rig.exits("w-0", **KILLED)
    if policy == "gang":
        rig.exits("w-1", code=0, signal=15, cause="SIGTERM")
    before = rig.now + 0.5
    rig.exits("w-0", **KILLED)
    end = end_of(rig.raises("w-1", at=before))
    assert {f["name"] for f in (end["first"], *end["others"])} == {"w-0", "w-1"}


def test_a_host_that_is_lost_during_a_gang_restart_ends_the_job() -> None:
    rig = Rig(spread("w", "gang"))
    rig.exits("w-1", **KILLED)
    assert rig.sent(rig.machine.handle_loss("agent-1", "host unreachable", 101.0)) == []
    end = rig.exits("w-0", code=0, signal=15, cause="SIGTERM")[0]
    assert (end["op"], end["code"], end["first"]["name"]) == ("end", 137, "w-1")
    assert end["reason"].startswith("no other host has room for w-1; see --spares")


def test_when_a_restart_fails_others_are_asked_to_stop_from_the_failure_on() -> None:
    rig = Rig(spread("w", "gang"), role("x", 1, policy="never", most=0))
    rig.exits("w-1", **KILLED)  # seen at 101
    (stop,) = rig.loses(1)
    rig.exits("w-0", code=0, signal=15, cause="SIGTERM")
    assert stop["names"] == ["x-0"]
    end = rig.raises("x-0", at=100.5)[0]
    assert {f["name"] for f in (end["first"], *end["others"])} == {"w-1", "x-0"}


def test_who_is_stopped_for_a_restart_when_the_job_finishes_is_not_started_again() -> None:
    rig = Rig(role("trainer", 1), role("judge", 2, driver=False))
    rig.exits("judge-0", **KILLED)
    assert rig.exits("trainer-0", **WELL) == []
    assert end_of(rig.exits("judge-1", code=0, signal=15, cause="SIGTERM"))["code"] == 0


def test_an_exit_code_before_the_stop_is_a_failure_of_its_own() -> None:
    rig = Rig(role("w", 2, policy="never"))
    rig.raises("w-0", kind="PeerLostError", text="w-1 is gone: exit 3", blames=["w-1"], at=90.2)
    end = end_of(rig.exits("w-1", at=90.1, code=3, signal=0, cause="exit 3"))
    assert (end["first"]["name"], end["code"]) == ("w-1", 3)


def test_one_that_was_told_to_be_killed_is_not_the_first_failure() -> None:
    rig = Rig(role("w", 2, policy="never"))
    rig.raises("w-0", at=90.00)
    rig.tell(op="kill", reason="Ctrl-C", code=130)
    end = end_of(rig.exits("w-1", **KILLED))
    assert (end["first"]["name"], end["others"]) == ("w-0", [])


def test_a_host_that_is_lost_after_others_failed_is_what_they_failed_of() -> None:
    rig = Rig(spread("w", "never"))
    rig.exits("w-0", code=1, signal=0, cause="exit 1")  # a connection was reset, it says
    end = rig.sent(rig.machine.handle_loss("agent-1", "host unreachable", 105.0))[0]
    assert (end["first"]["name"], end["code"]) == ("w-1", 69)
    assert [failure["name"] for failure in end["others"]] == ["w-0"]


@pytest.mark.parametrize("op", ["stop", "kill"])
def test_a_host_that_is_lost_while_the_job_is_stopped_from_outside_is_no_failure(op: str) -> None:
    rig = Rig(spread("w", "never"))
    rig.tell(op=op, reason="Ctrl-C", code=130)
    rig.exits("w-0", code=0, signal=15, cause="SIGTERM")
    end = rig.sent(rig.machine.handle_loss("agent-1", "host unreachable", 105.0))[0]
    assert (end["first"], end["others"], end["code"]) == (None, [], 130)


def test_a_held_job_outlives_its_drivers_until_it_is_let_go():
    rig = Rig(role("a", 1), held=True)
    assert rig.exits("a-0", **WELL) == []
    assert end_of(rig.tell(op="hold", held=False))["code"] == 0


def test_a_restart_on_request_uses_up_none():
    rig = Rig(role("a", 1, most=1))
    assert ops(rig.tell(op="restart", role="a")) == ["stop"]
    assert ops(rig.exits("a-0", **KILLED)) == ["start"]
    assert ops(rig.exits("a-0", **KILLED)) == ["start"]
    end = end_of(rig.exits("a-0", **KILLED))
    assert (end["code"], end["restarts"]) == (137, 2)
    assert end["reason"] == "a-0 has used up its restarts (max = 1)"


def describe_role(name, keys=""):
    """Describe a role of a job file that has these further keys."""
    job = job_from_toml(f'[roles.{name}]\nentry = "program.py"\n{keys}')
    (description,) = make_role_descriptions(job)
    return encode(description)


@pytest.mark.parametrize("keys", ["", 'kind = "elastic"', "driver = false", 'ready = "tcp"'])
def test_a_kill_ends_the_job_unless_the_role_has_restart(keys):
    end = end_of(Rig(describe_role("a", keys)).exits("a-0", **KILLED, has_answered=True))
    assert end["code"] == 137
    assert "add .restart() to the role a" in end["reason"]

    rig = Rig(describe_role("a", f"{keys}\nrestart = true"))
    assert ops(rig.exits("a-0", **KILLED)) == ops(rig.raises("a-0")) == ["start"]
    assert rig.said == []


@pytest.mark.parametrize(
    ("keys", "error", "is_advised"),
    [
        ("", "ValueError", False),
        ("", "runtime.BrokenWorkerError", True),
        ("restart = false", "runtime.BrokenWorkerError", False),
        ("restart = { max = 0 }", "runtime.BrokenWorkerError", False),
    ],
)
def test_a_restart_is_advised_only_where_it_could_have_helped(keys, error, is_advised):
    end = end_of(Rig(describe_role("a", keys)).raises("a-0", error))
    assert ("restart" in end["reason"]) == is_advised


def test_the_caller_of_a_restarted_worker_needs_its_own_restart():
    rig = Rig(describe_role("a"), describe_role("b", "restart = true"))
    rig.exits("b-0", **KILLED)
    rig.raises("a-0", "runtime.errors.PeerLostError", blames=["b-0"])
    assert "add .restart() to the role a" in end_of(rig.exits("b-0", **STOPPED))["reason"]


@pytest.mark.parametrize(
    ("keys", "expects_host_loss", "moves"),
    [
        ("", False, False),
        ("", True, True),
        ("restart = true", False, True),
        ("driver = false\nmin_total = 1", False, True),
    ],
)
def test_the_workers_of_a_lost_host_move_only_if_the_job_asks(keys, expects_host_loss, moves):
    engines = describe_role("a", f"total = 2\n{keys}")
    rig = Rig(engines, nodes=[{}, {}], expects_host_loss=expects_host_loss)
    assert rig.where() == "a-0@h0 a-1@h1"
    assert ops(rig.loses(1)) == ["start" if moves else "stop"]
    if not moves:
        end = end_of(rig.exits("a-0", **STOPPED))
        assert end["code"] == 69
        assert "add .restart() to the role a" in end["reason"]


def test_a_spare_takes_the_workers_of_a_lost_host_in_a_role_without_restart():
    rig = Rig(describe_role("a", "total = 2"), nodes=[{}, {}, {"spare": True}])
    assert ops(rig.loses(1)) == ["start"]
    assert rig.where() == "a-0@h0 a-1@h2"


def test_a_role_without_restart_waits_for_no_new_host():
    nodes = [{"devices": ["0"]}, {"devices": ["0"]}]
    engines = describe_role("a", "total = 2\nresource = { accelerator = 1 }")
    rig = Rig(engines, nodes=nodes, join_timeout_s=600.0)
    assert ops(rig.loses(1)) == ["stop"]
    assert end_of(rig.exits("a-0", **STOPPED))["reason"].startswith("no other host has room")


def test_a_rank_that_aborts_when_it_is_stopped_is_not_the_cause_of_the_end():
    rig = Rig(spread("a", most=0))
    rig.raises("a-0")
    end = end_of(rig.exits("a-1", signal=6))
    assert (end["first"]["name"], end["code"], end["others"]) == ("a-0", 1, [])


@pytest.mark.parametrize(("cause", "consequence"), [("a-0", "a-1"), ("a-1", "a-0")])
def test_who_raised_first_is_the_first_failure_whichever_clock_is_ahead(cause, consequence):
    rig = Rig(spread("a", "never"))
    rig.raises(consequence, at=100.5)
    assert end_of(rig.raises(cause, at=100.4))["first"]["name"] == cause


def test_a_save_that_fails_during_a_stop_from_outside_is_reported():
    rig = Rig(role("trainer", 1))
    rig.tell(op="stop", reason="Ctrl-C", code=130)
    rig.raises("trainer-0", "runtime.errors.CheckpointError", "disk full")
    (note,) = rig.ask("end")["checkpoints"]
    assert note.startswith("trainer could not save during the stop")
    assert "disk full" in note


def test_an_added_role_that_gets_no_host_is_given_up_once():
    rig = Rig(role("main", 1), nodes=[{}, {}], join_timeout_s=60.0)
    rig.adds(spread("helper", driver=False))
    rig.loses(1)
    rig.exits("helper-0", **STOPPED)
    rig.now += 60.0
    rig.sent(rig.machine.tick(rig.now))
    assert "the job goes on without helper-0" in rig.said[-1]
    assert rig.machine.get_deadline() is None


def test_the_job_does_not_wait_for_the_rest_of_an_added_service_that_has_failed():
    rig = Rig(role("main", 1))
    rig.adds(role("helper", 2, "one", most=0, driver=False))
    assert rig.exits("helper-0", **KILLED) == []
    (stop,) = rig.exits("main-0", **WELL)
    assert (stop["op"], stop["names"]) == ("stop", ["helper-1"])


# -- earning restarts back ----------------------------------------------------------------------

HOUR_S = 3600.0


def commit_after(rig: Rig, seconds: float, step: int, role_name: str = "trainer") -> None:
    rig.now += seconds
    rig.sent(rig.machine.handle_event(SaveCommitted(role_name, step, "/ckpt"), rig.now))


def count_restarts_until_the_end(rig: Rig, name: str, run: Callable[[int], None]) -> int | None:
    """Kill a worker after each `run`. Return None if the job outlives 20 such deaths."""
    for attempt in range(20):
        run(attempt)
        if ops(rig.exits(name, **KILLED)) != ["start"]:
            return attempt
    return None


@pytest.mark.parametrize(
    ("run_s", "steps", "restarts"),
    [
        pytest.param(HOUR_S, range(20), None, id="long-runs-that-get-further"),
        pytest.param(HOUR_S - 1, range(20), 3, id="short-runs-that-get-further"),
        pytest.param(5 * HOUR_S, [100] * 20, 3, id="long-runs-to-the-same-step"),
        pytest.param(5 * HOUR_S, [100, 50, 90] * 7, 3, id="long-runs-that-begin-anew"),
    ],
)
def test_restarts_are_earned_back_by_an_hour_and_a_new_checkpoint(run_s, steps, restarts) -> None:
    rig = Rig(role("trainer", 1))

    def run(attempt: int) -> None:
        commit_after(rig, run_s, steps[attempt])

    assert count_restarts_until_the_end(rig, "trainer-0", run) == restarts
    assert any("trainer has its restarts back" in line for line in rig.said) == (restarts is None)


@pytest.mark.parametrize(("saves_itself", "restarts"), [(False, None), (True, 3)])
def test_only_a_role_that_never_saves_lives_on_the_progress_of_another(
    saves_itself, restarts
) -> None:
    rig = Rig(role("trainer", 1), role("other", 2, policy="one"))
    if saves_itself:
        commit_after(rig, 0, 7, "other")

    def run(attempt: int) -> None:
        commit_after(rig, HOUR_S, attempt)

    assert count_restarts_until_the_end(rig, "other-1", run) == restarts


def test_the_save_that_follows_a_failure_earns_nothing() -> None:
    rig = Rig(role("trainer", 2, most=1))
    rig.exits("trainer-1", **KILLED)
    rig.exits("trainer-0", **STOPPED)
    rig.now += HOUR_S
    rig.exits("trainer-1", **KILLED)
    rig.said.clear()
    commit_after(rig, 0, 100)
    assert rig.said == []
    assert end_of(rig.exits("trainer-0", **STOPPED))["code"] == 137
