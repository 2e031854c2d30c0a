"""How samples of a worker become its activity."""

from __future__ import annotations

from typing import Any

import pytest

from runtime.base.awake_clock import AwakeClock
from runtime.diagnosis.activity import (
    SAMPLE_INTERVAL_S,
    ActivityTracker,
    Sample,
    has_work_of_its_own,
    is_pulse_stale,
)
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.worker_state import Pulse


class Sampler:
    """Plays an agent that samples one worker once a second."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._clock = AwakeClock(SAMPLE_INTERVAL_S)
        identity = WorkerActivity("trainer-0", "trainer", 0, "h1", 7)
        self._tracker = ActivityTracker(identity, self.now, self._clock)

    def add(self, **fields: Any) -> WorkerActivity:
        self._clock.tick(self.now)
        self._tracker.add(Sample(self.now, **fields))
        return self._tracker.describe()

    def run(self, seconds: int, step: int | None = None, **pulse: Any) -> WorkerActivity:
        """Sample a worker with a fresh pulse for some seconds, in which nothing else changes."""
        for _ in range(seconds):
            self.now += 1
            activity = self.add(step=step, pulse=Pulse(self.now, **pulse))
        return activity


def test_a_worker_is_not_idle_before_its_first_progress() -> None:
    activity = Sampler().run(100)
    assert (activity.age_s, activity.idle_s, activity.step_age_s) == (100, None, None)
    assert (activity.progress_count, activity.longest_gap_s) == (0, 0)


@pytest.mark.parametrize(
    "counter", ["step", "collectives_done", "calls_served", "items_moved", "update_steps"]
)
def test_a_counter_is_progress_only_when_it_changes(counter: str) -> None:
    sampler = Sampler()
    assert sampler.run(10, **{counter: 1}).idle_s == 9
    activity = sampler.run(3, **{counter: 2})
    assert (activity.idle_s, activity.progress_count) == (2, 2)


def test_an_engine_that_has_updated_its_weights_may_rest_between_calls() -> None:
    assert not has_work_of_its_own(Sampler().run(100, calls_served=1, update_steps=9))
    assert has_work_of_its_own(Sampler().run(100, calls_served=1, items_moved=9))


def test_a_set_up_is_told_from_training_by_its_few_signs_of_progress() -> None:
    sampler = Sampler()
    compiling = sampler.run(300, collectives_done=3)
    assert (compiling.progress_count, compiling.step, compiling.collectives_done) == (1, None, 3)
    for step in range(10):
        training = sampler.run(2, step, collectives_done=4 + step)
    assert (training.progress_count, training.step) == (11, 9)
    assert (training.usual_gap_s, training.longest_gap_s) == (2, 2)


@pytest.mark.parametrize("counter", ["step", "collectives_done", "calls_served"])
def test_a_long_gap_is_remembered_unless_it_belongs_to_the_start(counter: str) -> None:
    sampler = Sampler()

    def progress(count: int, seconds: int) -> WorkerActivity:
        return sampler.run(seconds, **{counter: count}, is_waiting=True)

    progress(0 if counter == "step" else 1, 600)
    for count in range(2, 20):
        activity = progress(count, 1)
        assert max(activity.usual_gap_s, activity.longest_gap_s) <= 1
    progress(20, 100)
    for count in range(21, 200):
        progress(count, 1)
    assert progress(0, 1).longest_gap_s == 100  # The steps of a new epoch are no new start.


def test_a_long_gap_that_comes_twice_in_the_start_is_a_habit() -> None:
    sampler = Sampler()
    for count in (1, 2, 3):
        activity = sampler.run(80, collectives_done=count)
    assert activity.longest_gap_s == 80


@pytest.mark.parametrize("step_time_s", [0.01, 0.3, 1.4, 25.0])
def test_the_step_time_is_finer_than_the_samples_and_ignores_a_save(step_time_s: float) -> None:
    sampler = Sampler()
    for second in range(300):
        activity = sampler.run(200 if second == 280 else 1, int(second / step_time_s))
    assert activity.step_time_s == pytest.approx(step_time_s, rel=0.05)


@pytest.mark.parametrize(("before_s", "after_s"), [(1, 10), (60, 600), (60, 90), (10, 1)])
def test_the_step_time_follows_a_change_of_pace(before_s: int, after_s: int) -> None:
    sampler = Sampler()
    for step in range(70):
        sampler.run(before_s, step)
    for step in range(70, 79):
        activity = sampler.run(after_s, step)
    assert activity.step_time_s == after_s


def test_a_step_that_goes_back_is_progress_but_has_no_time() -> None:
    sampler = Sampler()
    sampler.run(5, step=100)
    activity = sampler.run(1, step=0)
    assert (activity.step, activity.idle_s, activity.step_time_s) == (0, 0, None)


def test_a_phase_is_no_gap_and_its_end_is_progress() -> None:
    sampler = Sampler()
    sampler.run(2, step=1)
    sampler.run(2, step=2)
    inside = sampler.run(500, step=2, phase="eval", phase_since=sampler.now, phase_timeout_s=900)
    assert (inside.phase, inside.phase_s, inside.phase_timeout_s) == ("eval", 500, 900)
    after = sampler.run(2, step=2)
    assert (after.phase, after.idle_s, after.progress_count) == ("", 1, 2)
    activity = sampler.run(1, step=3)
    assert (activity.longest_gap_s, activity.step_time_s) == (2, 2)


def test_the_time_in_which_nobody_calls_a_server_is_no_gap() -> None:
    sampler = Sampler()
    for count in range(20):
        sampler.run(1, calls_served=count)
    sampler.run(600, calls_served=20)
    assert sampler.run(4, calls_served=20, serving_s=2.0).serving_s == 2
    assert sampler.run(1, calls_served=21).longest_gap_s == 5


def test_a_suspension_counts_for_no_age_and_no_gap() -> None:
    sampler = Sampler()
    sampler.run(3, step=1)
    last_seen = sampler.now
    sampler.now += 3600
    resumed = sampler.add(step=1, pulse=Pulse(last_seen), output_at=last_seen - 1)
    assert (resumed.age_s, resumed.idle_s, resumed.step_age_s) == (3, 2, 2)
    assert (resumed.pulse_age_s, resumed.output_age_s) == (0, 1)
    assert sampler.run(1, step=2).longest_gap_s == 3


def test_an_old_pulse_says_nothing_of_waits_and_a_missing_one_is_no_progress() -> None:
    sampler = Sampler()
    assert sampler.run(1, items_moved=5, waiting_for="a lock").waiting_for == "a lock"
    old_pulse = Pulse(sampler.now, items_moved=5, waiting_for="a lock")
    sampler.now += 3
    stale = sampler.add(pulse=old_pulse)
    assert is_pulse_stale(stale.pulse_age_s)
    assert stale.waiting_for == ""
    without_watcher = sampler.add()
    assert (without_watcher.pulse_age_s, without_watcher.idle_s) == (None, 3)
    assert not is_pulse_stale(None)


def test_samples_in_quick_succession_do_not_distort_the_cpu_use() -> None:
    sampler = Sampler()
    sampler.add(cpu_s=10.0)
    sampler.now += 1
    assert sampler.add(cpu_s=10.5).cpu_percent == 50
    sampler.now += 0.001
    assert sampler.add(cpu_s=10.51).cpu_percent == 50


@pytest.mark.parametrize("step_in_phase", [1, 2])
def test_a_long_step_that_leads_into_a_phase_is_a_gap(step_in_phase: int) -> None:
    sampler = Sampler()
    sampler.run(200, step=1)
    sampler.run(500, step_in_phase, phase="evaluation", phase_since=sampler.now)
    assert sampler.run(1, step=2).longest_gap_s == 200
