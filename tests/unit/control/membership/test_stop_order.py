"""A stop goes in order, and its end says what was saved."""

import pytest

from runtime.control.commits.events import (
    HeldStepChosen,
    HeldStepEnded,
    HeldStepsLost,
    SaveCommitted,
    SaveFailed,
    SaveUnfinished,
)
from runtime.control.membership.messages import WaitForDrivers, WaitForStop
from runtime.control.messages import Envelope
from runtime.control.plane import ControlPlane, build_state_machines
from runtime.control.state_machine import CallId, Later
from tests.unit.control.rig import KILLED, STOPPED, WELL, Rig, end_of, ops, role

SIGTERM = {"op": "stop", "reason": "stopped by SIGTERM", "code": 143, "grace_s": 60.0}


def make_rig(**more) -> Rig:
    return Rig(role("trainer", 2), role("rollout", 1, "one", driver=False), **more)


def asked(changes) -> list[str]:
    return [name for change in changes if change["op"] == "stop" for name in change["names"]]


def test_roles_that_serve_are_asked_when_the_drivers_have_ended_and_get_the_time_left():
    rig = make_rig()
    assert asked(rig.tell(**SIGTERM)) == ["trainer-0", "trainer-1"]
    assert rig.exits("trainer-0", **WELL) == []
    (stop,) = rig.exits("trainer-1", **STOPPED)
    assert (stop["names"], stop["grace_s"], stop["limit_s"]) == (["rollout-0"], 58.0, 60.0)
    assert end_of(rig.exits("rollout-0", **WELL))["code"] == 143
    assert rig.machine.get_deadline() is None


def test_when_the_time_is_up_they_get_a_moment_of_their_own():
    rig = make_rig()
    rig.tell(**SIGTERM)
    (stop,) = rig.waits()
    assert (rig.now, stop["names"], stop["grace_s"]) == (160.0, ["rollout-0"], 2.0)


def test_a_driver_that_only_serves_or_has_returned_stays_as_well():
    rig = Rig(role("trainer", 1), role("model", 1), role("owner", 1))
    rig.tell(rig.peers["model-0"], op="serves")
    rig.tell(rig.peers["owner-0"], op="returned")
    assert asked(rig.tell(**SIGTERM)) == ["trainer-0"]
    assert asked(rig.exits("trainer-0", **WELL)) == ["model-0", "owner-0"]


def test_a_driver_that_returns_during_the_stop_waits_for_the_other_drivers():
    rig = make_rig()
    rig.tell(**SIGTERM)
    rig.tell(rig.peers["trainer-0"], op="returned")
    (answer,) = rig.machine.handle(WaitForDrivers(), CallId("c", 0), rig.now)
    assert isinstance(answer, Later)
    assert asked(rig.exits("trainer-1", **STOPPED)) == ["rollout-0"]
    assert rig.ask("finished") is None


def test_a_role_that_dies_while_it_stays_is_neither_restarted_nor_blamed():
    rig = make_rig()
    rig.tell(**SIGTERM)
    assert rig.exits("rollout-0", **KILLED) == []
    rig.exits("trainer-0", **WELL)
    end = end_of(rig.exits("trainer-1", **WELL))
    assert (end["code"], end["first"]) == (143, None)


def test_a_signal_to_all_processes_gives_its_code_also_if_an_agent_reports_it_first():
    rig = Rig(role("trainer", 1))
    rig.tell(**SIGTERM | {"code": 69, "reason": "the agent got SIGTERM"})
    rig.tell(**SIGTERM, is_launcher_signalled=True)
    assert end_of(rig.exits("trainer-0", **WELL))["code"] == 143


def test_a_failed_job_has_less_time_than_a_stopped_one():
    rig = Rig(role("trainer", 2, "never"))
    stops = rig.exits("trainer-0", code=1, signal=0, cause="exit 1")
    assert {stop["grace_s"] for stop in stops if stop["op"] == "stop"} == {10.0}


@pytest.mark.parametrize("has_seemed_finished", [False, True])
def test_a_driver_that_a_signal_has_cut_short_stops_the_job(has_seemed_finished):
    rig = Rig(role("trainer", 2))
    if has_seemed_finished:
        rig.tell(rig.peers["trainer-0"], op="returned")
        rig.tell(rig.peers["trainer-1"], op="returned")
    stops = rig.exits("trainer-1", **WELL, cut_short_by=15)
    assert [stop["grace_s"] for stop in stops] == ([] if has_seemed_finished else [60.0])
    end = end_of(rig.exits("trainer-0", **WELL))
    assert (end["code"], end["reason"]) == (143, "stopped by SIGTERM to trainer-1")


def test_a_service_that_a_signal_has_cut_short_leaves_the_job_running():
    rig = make_rig()
    assert asked(rig.exits("rollout-0", **WELL, cut_short_by=15)) == []


def test_a_stop_keeps_the_workers_of_an_owner_that_checks_until_it_is_done():
    rig = Rig(role("model", 1, "one", driver=False))
    rig.tell(op="hold", held=True)
    rig.tell(op="checking")
    (answer,) = rig.machine.handle(WaitForStop(), CallId("c", 0), rig.now)
    assert isinstance(answer, Later)
    assert asked(rig.tell(**SIGTERM)) == []
    assert rig.ask("stopping") == 143
    assert asked(rig.tell(**SIGTERM, by_owner=True)) == ["model-0"]


def test_a_driver_can_remove_a_role_during_the_stop():
    rig = make_rig()
    rig.tell(**SIGTERM)
    assert asked(rig.tell(op="remove", role="rollout")) == ["rollout-0"]


def test_a_host_that_shuts_down_stops_the_drivers_first():
    notice = SIGTERM | {"reason": "the agent of h1 got SIGTERM", "code": 69}
    assert asked(make_rig().tell(**notice)) == ["trainer-0", "trainer-1"]


def test_nobody_stays_after_a_kill_or_the_loss_of_the_launcher():
    rig = make_rig()
    rig.tell(**SIGTERM)
    assert ops(rig.tell(**SIGTERM | {"op": "kill"})) == ["kill", "kill"]
    rig = make_rig()
    rig.tell(**SIGTERM)
    assert asked(rig.tell(op="stop", reason="the launcher is gone", code=69)) == ["rollout-0"]


@pytest.mark.parametrize("last_word", [{"op": "hold", "held": False}, SIGTERM])
def test_the_groups_of_a_program_stay_while_it_may_be_saving(last_word):
    rig = Rig(role("group", 1, driver=False), held=True)
    assert rig.tell(**SIGTERM, by_scheduler=True) == []
    assert rig.tell(**SIGTERM, by_scheduler=True) == [], "each agent says so"
    assert asked(rig.tell(**last_word)) == ["group-0"]


def test_a_program_that_has_got_no_signal_is_not_waited_for():
    rig = Rig(role("group", 1, driver=False), held=True)
    assert asked(rig.tell(**SIGTERM)) == ["group-0"]


COMMIT = {"step": 5, "path": "/ckpt"}
NONE = "trainer committed none during the stop; its last is step 5 in /ckpt"
FAILED = "trainer loses its checkpoint in /ckpt: step 6 could not be written: disk full"


@pytest.mark.parametrize(
    ("before", "during", "lines"),
    [
        (None, None, []),
        (COMMIT, None, [NONE]),
        (COMMIT, COMMIT | {"step": 6}, ["trainer committed step 6 in /ckpt during the stop"]),
        (COMMIT, {"step": 6, "path": "/ckpt", "error": "disk full"}, [NONE, FAILED]),
        ({"step": 4, "path": "/ckpt", "error": "long ago"}, None, []),
    ],
)
def test_the_end_says_whether_a_checkpoint_was_committed(before, during, lines):
    rig = Rig(role("trainer", 1))

    def saves(event):
        if event is not None:
            event_class = SaveFailed if "error" in event else SaveCommitted
            rig.machine.handle_event(event_class("trainer", **event), rig.now)

    saves(before)
    rig.tell(**SIGTERM)
    rig.exits("trainer-0", **WELL)
    saves(during)  # The writer outlives the worker.
    assert rig.ask("end")["checkpoints"] == lines


CHOSEN = HeldStepChosen("trainer", "/policy", 7)
UNWRITTEN = HeldStepEnded("trainer", "/policy", 7, "disk full")
UNFINISHED = SaveUnfinished("trainer", "/policy", 7)
FAILED_DURABLE = SaveFailed("trainer", "/policy", 7, "disk full")
INCOMPLETE = HeldStepsLost("trainer", "/policy", "rank 1 had none", 7)


def make_commit(step):
    return SaveCommitted("trainer", step, "/policy", "/policy")


def make_held_commit(path):
    return [SaveCommitted("trainer", 7, path, path), HeldStepEnded("trainer", path, 7, "")]


@pytest.mark.parametrize(
    ("events", "code", "first_line"),
    [
        ([CHOSEN, *make_held_commit("/policy")], 0, "wrote step 7 from memory to /policy"),
        ([CHOSEN], 1, "the job has ended before step 7 was written"),
        (
            [HeldStepChosen("trainer", "/out/_held", 7)],
            1,
            "step in /out: the job has ended before step 7 was written",
        ),
        ([CHOSEN, UNWRITTEN], 1, "step 7 could not be written: disk full"),
        ([CHOSEN, UNWRITTEN, *make_held_commit("/critic")], 1, "disk full"),
        ([CHOSEN, UNWRITTEN, *make_held_commit("/policy")], 0, "to /policy"),
        ([UNFINISHED], 1, "the job has ended before step 7 was written"),
        ([UNFINISHED, make_commit(6)], 1, "the job has ended before step 7 was written"),
        ([UNFINISHED, FAILED_DURABLE], 1, "step 7 could not be written: disk full"),
        ([FAILED_DURABLE, CHOSEN, *make_held_commit("/policy")], 0, "to /policy"),
        ([make_commit(6), INCOMPLETE], 1, "the newest in memory was step 7"),
        ([make_commit(7), INCOMPLETE], 0, "the newest in memory was step 7"),
    ],
)
def test_a_finished_job_fails_if_its_last_step_is_not_written(events, code, first_line):
    rig = Rig(role("trainer", 1))
    rig.exits("trainer-0", **WELL)
    for event in events:
        rig.machine.handle_event(event, rig.now)
    end = rig.ask("end")
    assert end["code"] == code
    assert end["has_lost_save"] == bool(code)
    assert end["checkpoints"][0].endswith(first_line)


def test_a_save_that_is_committed_after_the_workers_have_ended_is_no_loss():
    rig = Rig(role("trainer", 1))
    rig.exits("trainer-0", **WELL)
    for event in (UNFINISHED, make_commit(7)):
        rig.machine.handle_event(event, rig.now)
    end = rig.ask("end")
    assert (end["code"], end["checkpoints"]) == (0, [])


@pytest.mark.parametrize("event", [FAILED_DURABLE, INCOMPLETE])
def test_a_role_that_goes_on_after_a_failed_save_can_finish(event):
    rig = Rig(role("trainer", 1))
    rig.machine.handle_event(event, rig.now)
    rig.exits("trainer-0", **WELL)
    assert rig.ask("end")["code"] == 0


@pytest.mark.parametrize(("later_events", "code"), [([], 1), ([make_commit(7)], 0)])
def test_the_failed_save_of_a_removed_role_is_lost_unless_another_repeats_it(later_events, code):
    rig = Rig(role("trainer", 1))
    for event in (SaveFailed("removed", "/policy", 7, "disk full"), *later_events):
        rig.machine.handle_event(event, rig.now)
    rig.exits("trainer-0", **WELL)
    assert rig.ask("end")["code"] == code


@pytest.mark.parametrize(
    ("before", "unsaved_steps", "after", "code"),
    [
        pytest.param([], [["/policy", 7, ""]], [], 1, id="killed while it writes"),
        pytest.param([], [["/policy", 7, "disk full"]], [], 1, id="an unseen error"),
        pytest.param([FAILED_DURABLE], [["/policy", 7, ""]], [], 1, id="failed while it dies"),
        pytest.param([FAILED_DURABLE], [], [], 0, id="an error that it has handled"),
        pytest.param([make_commit(7)], [["/policy", 7, ""]], [], 0, id="committed while it dies"),
        pytest.param([], [["/policy", 7, ""]], [make_commit(7)], 0, id="committed later"),
        pytest.param([], [["/policy", 8, ""]], [make_commit(7)], 1, id="behind another"),
    ],
)
def test_a_service_s_last_save_decides_whether_the_job_has_finished(
    before, unsaved_steps, after, code
):
    rig = Rig(role("main", 1), role("trainer", 1, driver=False))
    rig.exits("main-0", **WELL)
    for event in before:
        rig.machine.handle_event(event, rig.now)
    rig.exits("trainer-0", unsaved_steps=unsaved_steps)
    for event in after:
        rig.machine.handle_event(event, rig.now)
    end = rig.ask("end")
    assert end["code"] == code
    assert len(end["checkpoints"]) <= 1


def test_a_failed_job_names_the_checkpoint_that_was_committed_while_it_ended():
    rig = Rig(role("trainer", 1, policy="never"))
    rig.exits("trainer-0", code=1, signal=0)
    rig.machine.handle_event(make_commit(7), rig.now)
    assert rig.ask("end")["checkpoints"] == ["trainer committed step 7 in /policy during the stop"]


def test_the_end_names_a_step_from_memory_once():
    rig = Rig(role("trainer", 1))
    rig.tell(**SIGTERM)
    rig.exits("trainer-0", **WELL)
    for event in make_held_commit("/ckpt"):
        rig.machine.handle_event(event, rig.now)
    assert rig.ask("end")["checkpoints"] == ["trainer wrote step 7 from memory to /ckpt"]


def test_the_status_has_the_last_committed_checkpoint_and_its_age():
    rig = Rig(role("trainer", 1))
    assert not rig.ask("status").get("checkpoints")
    for step in (4, 2):
        rig.now += 30
        rig.machine.handle_event(SaveCommitted("trainer", step, "/ckpt"), rig.now)
    rig.machine.handle_event(SaveFailed("trainer", "/ckpt", 6, "disk full"), rig.now)
    rig.now += 5
    (checkpoint,) = rig.ask("status")["checkpoints"]
    assert tuple(checkpoint) == ("trainer", 2, "/ckpt", 5)


def test_the_plane_tells_the_actors_of_a_save_that_fails():
    plane = ControlPlane(build_state_machines("driver"))
    begin = {"op": "begin", "token": "t", "path": "/ckpt", "role": "w", "step": 6, "world": 1}
    messages = [
        ("membership", SIGTERM),
        ("commits", begin | {"rank": 0}),
        ("commits", {"op": "failed", "token": "t", "rank": 0, "error": "disk full"}),
        ("membership", {"op": "end"}),
    ]
    for number, (machine, message) in enumerate(messages):
        command = Envelope(machine, message, open=[])
        effects = plane.handle(command, CallId("agent", number), 0.0)
    assert effects[0][-1]["checkpoints"] == [FAILED.replace("trainer", "w")]
