"""Which roles stand still: activity and waits in, stalls out, in fake time."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.stalls import StallTracker
from runtime.diagnosis.verdicts import WorkerWait

SERVER = RoleState(only_serves=True)
LASTING = "facts if lasting"


def make_worker(name: str, idle_s: float | None, **fields: Any) -> WorkerActivity:
    """Make a worker that has run for long, and has made progress many times unless it is new."""
    role, _, rank = name.partition("-")
    progress_count = 0 if idle_s is None else 100
    defaults = {"age_s": 10_000.0, "pulse_age_s": 0.5, "progress_count": progress_count}
    return WorkerActivity(name, role, int(rank), "h1", 7, idle_s=idle_s, **defaults | fields)


def make_wait(worker: str, *on: str, kind: str = "call", seconds: float = 9999) -> WorkerWait:
    return WorkerWait(worker, kind, f"a {kind}", list(on), seconds)


class WatchedJob:
    """Drives a tracker as the monitor does."""

    def __init__(self, timeout_s: float | None = None, **roles: RoleState) -> None:
        self.tracker = StallTracker(timeout_s)
        self.roles = roles
        self.now = 0.0

    def check(
        self, *workers: WorkerActivity, waits: list[WorkerWait] | None = None, exited: tuple = ()
    ) -> dict[str, str]:
        """Return the announcement for each stalled role. With `waits`, a look is taken, too."""
        roles = {worker.role: RoleState() for worker in workers} | self.roles
        self.tracker.update(workers, roles, self.now)
        if waits is not None:
            stalled = [stall.role for stall in self.tracker.list_stalls()]
            self.tracker.excuse_waiting_roles(stalled, waits, exited)
        return {stall.role: stall.announcement for stall in self.tracker.list_stalls()}


@pytest.mark.parametrize(
    ("timeout_s", "usual_gap_s", "longest_gap_s", "limit_s"),
    [(None, 1, 2, 60), (None, 20, 30, 200), (None, 1, 150, 300), (5, 20, 150, 5)],
)
def test_a_role_stalls_at_its_limit_and_is_checked_just_then(
    timeout_s, usual_gap_s, longest_gap_s, limit_s
) -> None:
    job = WatchedJob(timeout_s)
    gaps = {"step": 3, "usual_gap_s": usual_gap_s, "longest_gap_s": longest_gap_s}
    assert job.check(make_worker("trainer-0", limit_s - 2, **gaps)) == {}
    assert job.tracker.compute_delay(now=0.5) == 1.5
    assert job.check(make_worker("trainer-0", limit_s, **gaps)) == {
        "trainer": "box" if timeout_s else "facts"
    }


def test_without_a_chosen_limit_a_standstill_is_called_a_hang_after_ten_minutes() -> None:
    assert WatchedJob().check(make_worker("trainer-0", 599, step=3)) == {"trainer": "facts"}
    assert WatchedJob().check(make_worker("trainer-0", 600, step=3)) == {"trainer": "box"}


def test_a_worker_stalls_by_itself_unless_it_waits_for_one_that_moves() -> None:
    job = WatchedJob(timeout_s=60)
    workers = [make_worker("rollout-0", 500, is_waiting=True), make_worker("rollout-1", 1)]
    assert job.check(*workers) == {"rollout": LASTING}
    assert job.tracker.list_stalls()[0].workers == ("rollout-0",)
    assert job.check(*workers, waits=[make_wait("rollout-0", "rollout-1")]) == {}


def test_a_call_stalls_by_itself_unless_its_worker_gets_on_with_work_of_its_own() -> None:
    polled = make_worker("agent-0", 1, calls_served=9, serving_s=70, work_idle_s=900)
    assert WatchedJob(agent=SERVER).check(polled) == {"agent": LASTING}
    assert WatchedJob(agent=SERVER).check(replace(polled, work_idle_s=1)) == {}


def test_a_driver_that_only_polls_stalls() -> None:
    buffer = make_worker("buffer-0", 1, calls_served=9, work_idle_s=70, usual_gap_s=30)
    driver = make_worker("driver-0", None)
    job = WatchedJob(buffer=SERVER)
    assert job.check(driver, buffer) == {"driver": LASTING}
    job.check(driver, replace(buffer, serving_s=1))
    assert job.check(driver, replace(buffer, serving_s=1)) == {}


def test_a_server_stalls_when_it_has_not_answered_for_the_limit() -> None:
    job = WatchedJob(engine=RoleState(is_driver=False))
    engine = make_worker("engine-0", None, server_address=("10.0.0.1", 80), unanswered_s=59)
    assert job.check(engine) == {}
    assert job.check(replace(engine, unanswered_s=60)) == {"engine": "facts"}


def test_a_role_without_steps_hangs_only_if_one_of_its_workers_has_waited_for_long() -> None:
    job = WatchedJob(timeout_s=60)
    late = make_worker("trainer-1", 100)
    assert job.check(make_worker("trainer-0", 100), late) == {"trainer": LASTING}

    waiting = make_worker("trainer-0", 100, is_waiting=True)
    young_wait = make_wait("trainer-0", "trainer-1", kind="collective", seconds=10)
    assert job.check(waiting, late, waits=[young_wait]) == {"trainer": LASTING}
    assert job.tracker.compute_delay(job.now) == 50

    job.now = 50
    later = [replace(worker, idle_s=150) for worker in (waiting, late)]
    assert job.check(*later, waits=[replace(young_wait, seconds=60)]) == {"trainer": "box"}


def test_a_server_is_judged_by_the_age_of_its_open_call() -> None:
    job = WatchedJob(timeout_s=60, reward=SERVER)
    assert job.check(make_worker("reward-0", 5000, step=3, is_waiting=True)) == {}
    assert job.check(make_worker("reward-0", 5000, serving_s=59)) == {}
    assert job.check(make_worker("reward-0", 5000, serving_s=60), waits=[]) == {"reward": "box"}
    # A handler that takes the GIL at once keeps the watcher from telling of its call.
    assert job.check(make_worker("reward-0", 5000, pulse_age_s=60)) == {"reward": "box"}


def test_a_role_that_is_no_driver_counts_as_a_server_once_it_has_been_called() -> None:
    job = WatchedJob(rollout=RoleState(is_driver=False))
    assert job.check(make_worker("rollout-0", 5000, step=3)) == {"rollout": "box"}
    assert job.check(make_worker("rollout-0", 5000, step=3, calls_served=1)) == {"rollout": LASTING}
    assert job.check(make_worker("rollout-0", 5000, calls_served=1)) == {}
    assert job.check(make_worker("rollout-0", None, age_s=70)) == {"rollout": LASTING}


def test_before_the_first_progress_there_are_only_facts() -> None:
    job = WatchedJob(timeout_s=5)
    assert job.check(make_worker("trainer-0", None, age_s=4)) == {}
    assert job.check(make_worker("trainer-0", None, age_s=5)) == {"trainer": LASTING}
    assert job.check(make_worker("trainer-0", None, age_s=600)) == {"trainer": "facts"}
    assert job.check(make_worker("trainer-0", None, age_s=600, pulse_age_s=None)) == {}


@pytest.mark.parametrize(
    ("activity", "is_worth_a_look"),
    [({}, True), ({"cpu_percent": 90}, False), ({"cpu_percent": 90, "pulse_age_s": 60}, True)],
)
def test_a_script_that_computes_is_not_looked_at(activity, is_worth_a_look) -> None:
    job = WatchedJob()
    job.check(make_worker("script-0", None, age_s=70, **activity))
    (stall,) = job.tracker.list_stalls()
    assert job.tracker.is_worth_a_look(stall) == is_worth_a_look


def test_a_phase_of_one_rank_covers_its_role_until_its_timeout() -> None:
    job = WatchedJob()

    def check(seconds: float, timeout_s: float | None) -> dict[str, str]:
        phase = {"phase": "saving", "phase_s": seconds, "phase_timeout_s": timeout_s}
        return job.check(
            make_worker("trainer-0", seconds, step=3, **phase),
            make_worker("trainer-1", seconds, is_waiting=True),
            waits=[make_wait("trainer-1", "trainer-0", kind="collective")],
        )

    assert check(59, None) == {}
    assert check(60, None) == {"trainer": LASTING}
    assert check(600, None) == {"trainer": "facts"}
    assert check(700, 900) == {"trainer": "nothing"}
    assert check(290, 300) == {"trainer": "nothing"}
    assert job.tracker.compute_delay(job.now) == 10
    assert check(300, 300) == {"trainer": "box"}
    assert check(5, 5) == {"trainer": "box"}


def test_roles_that_restart_or_have_returned_are_not_judged() -> None:
    stalled = make_worker("trainer-0", 5000, step=3)
    assert WatchedJob(trainer=RoleState(is_restarting=True)).check(stalled) == {}
    assert WatchedJob(trainer=RoleState(returned=frozenset(["trainer-0"]))).check(stalled) == {}


def test_a_pause_lets_every_role_begin_anew() -> None:
    job = WatchedJob(timeout_s=60)
    job.tracker.pause(0)
    job.now = 59
    assert job.check(make_worker("trainer-0", 5000, step=3)) == {}
    job.now = 60
    assert job.check(make_worker("trainer-0", 5000, step=3)) == {"trainer": "box"}


TRAINERS = [make_worker(f"trainer-{rank}", 100, step=3, is_waiting=True) for rank in range(2)]
TRAINER_WAITS = [
    make_wait("trainer-0", "rollout-0", "rollout-1", kind="queue get"),
    make_wait("trainer-0", kind="key"),
    make_wait("trainer-1", "trainer-0", kind="collective"),
]


@pytest.mark.parametrize(
    "rollout",
    [
        make_worker("rollout-0", 10),
        make_worker("rollout-0", 300, usual_gap_s=100, progress_count=200),
        make_worker("rollout-0", 300, phase="loading", phase_s=300),
        make_worker("rollout-0", None, incarnation=1),
        make_worker("rollout-0", None, age_s=90),
    ],
    ids=["moves", "is slow by habit", "is in a phase", "was restarted", "was added"],
)
def test_a_role_may_wait_for_a_worker_that(rollout) -> None:
    stuck = make_worker("rollout-1", 300)
    stalled = WatchedJob().check(*TRAINERS, rollout, stuck, waits=TRAINER_WAITS)
    assert stalled.get("trainer") in (None, LASTING)


def test_a_role_may_not_wait_for_workers_that_stand_still_or_have_ended() -> None:
    stuck = make_worker("rollout-1", 300)
    stalled = WatchedJob().check(*TRAINERS, stuck, waits=TRAINER_WAITS, exited=("rollout-0",))
    assert stalled["trainer"] == "facts"


def test_an_excuse_ends_when_the_awaited_worker_reaches_its_own_limit() -> None:
    job = WatchedJob()
    waits = [make_wait("trainer-0", "rollout-0")]
    assert job.check(TRAINERS[0], make_worker("rollout-0", 10), waits=waits) == {}
    assert job.tracker.compute_delay(job.now) == 50
    job.now = 50
    trainer = replace(TRAINERS[0], idle_s=150)
    assert job.check(trainer, make_worker("rollout-0", 60), waits=waits)["trainer"] == "facts"


def test_a_role_gets_time_for_its_step_after_a_long_wait() -> None:
    job = WatchedJob()
    rollout = make_worker("rollout-0", 0)
    assert job.check(TRAINERS[0], rollout, waits=[make_wait("trainer-0", "rollout-0")]) == {}
    job.now = 60
    assert job.check(make_worker("trainer-0", 160, step=3), rollout, waits=[]) == {}
    job.now = 120
    assert job.check(make_worker("trainer-0", 220, step=3), rollout, waits=[]) == {
        "trainer": "facts"
    }


def test_a_driver_that_only_waits_for_a_moving_role_is_rarely_looked_at() -> None:
    job = WatchedJob()
    driver = make_worker("driver-0", None, is_waiting=True)
    trainer = make_worker("trainer-0", 1, step=3)
    assert job.check(driver, trainer, waits=[make_wait("driver-0", "trainer-0")]) == {}
    job.now = 599
    assert job.check(driver, trainer) == {}


def test_the_members_of_a_circle_do_not_excuse_each_other() -> None:
    workers = [make_worker(name, None, age_s=70, is_waiting=True) for name in ("a-0", "b-0")]
    waits = [make_wait("a-0", "b-0"), make_wait("b-0", "a-0")]
    assert WatchedJob().check(*workers, waits=waits) == {"a": LASTING, "b": LASTING}


def test_a_wait_for_an_attached_program_gets_only_facts() -> None:
    waits = [make_wait("trainer-0", "driver-0", kind="queue get")]
    assert WatchedJob().check(TRAINERS[0], waits=waits) == {"trainer": LASTING}
    assert WatchedJob().check(replace(TRAINERS[0], idle_s=600), waits=waits) == {"trainer": "facts"}


def test_calls_that_a_trainer_serves_do_not_hide_that_its_steps_have_stopped() -> None:
    trainer = make_worker("trainer-0", 1, step=20, work_idle_s=100, step_time_s=2, calls_served=9)
    assert WatchedJob().check(trainer) == {"trainer": LASTING}
    assert WatchedJob().check(replace(trainer, step_time_s=20)) == {}


@pytest.mark.parametrize(
    ("incarnation", "kind", "is_hung"),
    [(1, "queue get", True), (0, "queue get", False), (1, "call", False)],
)
def test_a_restarted_worker_that_is_back_at_its_queue_has_finished_its_start(
    incarnation: int, kind: str, is_hung: bool
) -> None:
    job = WatchedJob(timeout_s=60)
    waits = [make_wait("trainer-0", "rollout-0", kind=kind, seconds=100)]
    trainer = make_worker("trainer-0", None, incarnation=incarnation, age_s=100, is_waiting=True)
    job.check(trainer, make_worker("rollout-0", 50), waits=waits)
    assert "trainer" not in job.check(trainer, make_worker("rollout-0", 50))
    job.now += 11
    trainer = replace(trainer, age_s=111)
    announcements = job.check(trainer, make_worker("rollout-0", 61), waits=waits)
    assert (announcements["trainer"] == "box") == is_hung
