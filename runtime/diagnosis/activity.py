"""Turn an agent's regular samples of a worker into a `WorkerActivity`.

All times are readings of the host's monotonic clock, which the agent and its workers share. Time in
which the agent has not run counts for no age, so a suspended job is not hung.
"""

from __future__ import annotations

from collections import deque
from statistics import median
from typing import NamedTuple

import msgspec

from runtime.base.awake_clock import AwakeClock
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.worker_state import Pulse

SAMPLE_INTERVAL_S = 1.0

IDLE_CPU_PERCENT = 5.0
"""A worker that uses less than this of a core does not compute."""

_STALE_PULSE_S = 2.5
"""A watcher that has missed its pulse for this long cannot run."""

_SILENT_SERVER_S = 5.0
"""A server that has left its health checks without an answer for this long is *silent*."""

SET_UP_PROGRESS_COUNT = 10
"""A worker without steps may still be setting up until it has made progress this often."""

_REMEMBERED_GAPS = 64
_MIN_TIMED_STEPS = 8
_TIMED_STEPS_S = 60.0

_UNUSUAL_STEP_FACTOR = 3.0
"""A step that takes this many times the median, such as one that saves, is not a usual step."""

_NO_PULSE = Pulse(at=0.0)


class Sample(msgspec.Struct, frozen=True):
    """What an agent has read about a worker at the time `at`."""

    at: float
    step: int | None = None
    pulse: Pulse | None = None
    cpu_s: float = 0.0
    """The CPU time that the process has used since its start."""
    memory_bytes: int = 0
    output_at: float | None = None
    """When the worker has last printed something."""
    server_address: tuple[str, int] | None = None
    unanswered_since: float | None = None
    """When the first health check began that this server has not answered."""


def is_pulse_stale(pulse_age_s: float | None) -> bool:
    """Return whether a worker has a watcher, and Python has not let it run for some seconds."""
    return pulse_age_s is not None and pulse_age_s > _STALE_PULSE_S


def is_silent_server(worker: WorkerActivity) -> bool:
    """Return whether a worker is a server that has stopped answering its health checks."""
    return worker.unanswered_s >= _SILENT_SERVER_S


def is_phase_overdue(worker: WorkerActivity) -> bool:
    """Return whether a worker is in a phase whose timeout is over."""
    timeout_s = worker.phase_timeout_s
    return bool(worker.phase) and timeout_s is not None and worker.phase_s > timeout_s


def measure_idle_time(worker: WorkerActivity) -> float:
    """Return how long ago a worker has made progress, or else has started."""
    return worker.age_s if worker.idle_s is None else worker.idle_s


def measure_work_idle_time(worker: WorkerActivity) -> float:
    """Return how long ago a worker has got on with its own work, or else has started."""
    return measure_idle_time(worker) if worker.work_idle_s is None else worker.work_idle_s


def has_work_of_its_own(worker: WorkerActivity) -> bool:
    """Return whether a worker is expected to get on when nobody calls it."""
    if worker.step is not None or worker.items_moved:
        return True
    return not worker.calls_served and worker.serving_s is None and worker.server_address is None


def measure_own_standstill(worker: WorkerActivity) -> float:
    """Return for how long a worker's own work or its oldest call has stood still.

    The progress of its role does not count, and nor do the other calls that it serves.
    """
    if worker.server_address is not None:
        return worker.unanswered_s
    still_s = measure_work_idle_time(worker)
    if has_work_of_its_own(worker):
        return still_s
    return min(still_s, worker.serving_s or 0.0)


class _StepChange(NamedTuple):
    """By how many steps a worker has advanced at once, and how long that has taken."""

    steps: int
    seconds: float


class ActivityTracker:
    """Follows the progress of one process. A worker that is restarted gets a new tracker.

    `identity` has the worker's name, place and pid. The tracker fills in the other fields.
    """

    def __init__(self, identity: WorkerActivity, started_at: float, clock: AwakeClock) -> None:
        self._identity = identity
        self._started_at = started_at
        self._clock = clock
        self._latest = Sample(at=started_at)
        self._cpu_samples: deque[Sample] = deque(maxlen=2)
        self._cpu_percent = 0.0

        self._step: int | None = None
        self._step_at: float | None = None
        self._step_changes: deque[_StepChange] = deque(maxlen=_REMEMBERED_GAPS)
        self._had_phase_in_step = False
        self._has_done_a_step = False

        self._pulse = _NO_PULSE
        """The last pulse that could be read."""
        self._unasked_at = started_at
        """When the worker was last seen with no call to answer, and waiting for nothing."""
        self._progress_at: float | None = None
        self._worked_at = started_at
        self._progress_count = 0
        self._barrier_wait_s = 0.0
        self._gaps: deque[float] = deque(maxlen=_REMEMBERED_GAPS)
        self._longest_gap_s = 0.0
        self._loading_s = 0.0
        """The longest gap of the start, which is kept out of `_gaps`."""

    def add(self, sample: Sample) -> None:
        """Take in the next sample. A step or a pulse that could not be read counts as unchanged."""
        old_pulse = self._pulse
        pulse = sample.pulse or old_pulse
        self._pulse = pulse
        for (kind, what), seconds in pulse.measure_growth(old_pulse.seconds_by_use).items():
            if kind == "wait" and what.startswith("barrier"):
                self._barrier_wait_s += seconds
        touches_phase = bool(old_pulse.phase or pulse.phase)
        self._had_phase_in_step |= touches_phase

        has_new_step = sample.step is not None and sample.step != self._step
        if has_new_step:
            self._record_step(sample)
        has_worked = has_new_step or _count_own_work(pulse) != _count_own_work(old_pulse)
        if pulse.phase and not old_pulse.phase:
            # Record the time since the last progress (a gap) when a phase begins. The code below
            # records no gap for progress next to a phase, so a loop that evaluates in a phase after
            # each step would otherwise never show its pace.
            self._record_gap(sample.at, has_only_served=not has_worked and self._step is None)
        if has_worked or pulse.calls_served != old_pulse.calls_served:
            if not touches_phase:
                self._record_gap(sample.at, has_only_served=not has_worked)
            self._progress_at = sample.at
            self._progress_count += 1
        elif _has_phase_ended(old_pulse, pulse):
            self._progress_at = sample.at
        # Forget the longest gap when start-up ends, since the pauses of start-up do not come again.
        # Step 0 does not end it, because some scripts report step 0 before they begin.
        is_end_of_start = self._step or self._progress_count == SET_UP_PROGRESS_COUNT
        if is_end_of_start and not self._has_done_a_step:
            self._longest_gap_s = 0.0
            self._has_done_a_step = bool(self._step)

        # Once a worker reports steps, count only steps, collectives and the ends of phases for
        # `_worked_at`. A thread that prefetches or logs may still move queue items after the steps
        # have stopped.
        has_collective = pulse.collectives_done != old_pulse.collectives_done
        has_got_on = has_new_step or has_collective or (has_worked and self._step is None)
        if has_got_on or _has_phase_ended(old_pulse, pulse):
            self._worked_at = sample.at

        if pulse.serving_s is None and not pulse.is_waiting:
            self._unasked_at = sample.at
        self._update_cpu_percent(sample)
        self._latest = sample

    def describe(self) -> WorkerActivity:
        """Return the worker's activity at the time of the latest sample."""
        now = self._latest.at
        pulse = self._latest.pulse or _NO_PULSE
        pulse_age_s = self._measure_age(pulse.at if self._latest.pulse else None)
        call_arrived_at = None if pulse.serving_s is None else pulse.at - pulse.serving_s
        return msgspec.structs.replace(
            self._identity,
            age_s=self._clock.measure(self._started_at, now),
            step=self._step,
            step_age_s=self._measure_age(self._step_at),
            step_time_s=self._estimate_step_time(),
            idle_s=self._measure_age(self._progress_at),
            work_idle_s=self._measure_age(self._worked_at),
            usual_gap_s=median(self._gaps) if self._gaps else 0.0,
            longest_gap_s=self._longest_gap_s,
            pulse_age_s=pulse_age_s,
            output_age_s=self._measure_age(self._latest.output_at),
            is_waiting=pulse.is_waiting,
            waiting_for="" if is_pulse_stale(pulse_age_s) else pulse.waiting_for,
            serving_s=self._measure_age(call_arrived_at),
            serving_method=pulse.serving_method,
            phase=pulse.phase,
            phase_s=self._clock.measure(pulse.phase_since, now) if pulse.phase else 0.0,
            phase_timeout_s=pulse.phase_timeout_s,
            cpu_percent=self._cpu_percent,
            memory_bytes=self._latest.memory_bytes,
            progress_count=self._progress_count,
            collectives_done=self._pulse.collectives_done,
            has_process_group=self._pulse.has_process_group,
            calls_served=self._pulse.calls_served,
            items_moved=self._pulse.items_moved,
            held_bytes=self._pulse.held_bytes,
            queue_drops=self._pulse.queue_drops,
            weights_backend=self._pulse.weights_backend,
            barrier_wait_s=self._barrier_wait_s,
            barriers_passed=self._pulse.barriers_passed,
            server_address=self._latest.server_address,
            unanswered_s=self._measure_age(self._latest.unanswered_since) or 0.0,
        )

    def _measure_age(self, since: float | None) -> float | None:
        if since is None:
            return None
        return self._clock.measure(since, self._latest.at)

    def _record_gap(self, now: float, has_only_served: bool) -> None:
        """Remember how long this progress has taken."""
        if self._progress_at is None:
            return
        start = self._progress_at
        if has_only_served:
            # Measure only from when the worker was last without a call. The time in which nobody
            # has called a server says nothing about its speed.
            start = max(start, self._unasked_at)
        gap_s = self._clock.measure(start, now)
        if not self._has_done_a_step and self._progress_count < SET_UP_PROGRESS_COUNT:
            # Keep the longest gap of start-up out of the statistics: store it in `_loading_s`, and
            # record the shorter of the two. Loading a model takes long but happens once, so a long
            # gap counts only if it comes twice.
            gap_s, self._loading_s = sorted([gap_s, self._loading_s])
        self._gaps.append(gap_s)
        self._longest_gap_s = max(self._longest_gap_s, gap_s)

    def _record_step(self, sample: Sample) -> None:
        """Remember a new step and, if it follows the last one, how long it has taken."""
        assert sample.step is not None
        changes = self._step_changes
        if self._step is not None and self._step_at is not None:
            steps = sample.step - self._step
            seconds = self._clock.measure(self._step_at, sample.at)
            # Skip a step number that goes back, as in a new epoch. It does not tell how many steps
            # were made.
            if steps > 0 and seconds > 0 and not self._had_phase_in_step:
                changes.append(_StepChange(steps, seconds))
        # Keep only the last minute, or the last few long steps, so that a slowdown soon shows.
        while len(changes) > _MIN_TIMED_STEPS and sum(s for _, s in changes) > _TIMED_STEPS_S:
            changes.popleft()
        self._step = sample.step
        self._step_at = sample.at
        self._had_phase_in_step = False

    def _estimate_step_time(self) -> float | None:
        """Return the mean time of the recent usual steps, or None before the second step."""
        if not self._step_changes:
            return None
        # Use the median only to drop outliers, and return the mean of the rest. The median itself
        # is too coarse: with a sample each second, steps of 1.4 s seem to take 1 s or 2 s.
        median_s = median(change.seconds for change in self._step_changes)
        limit_s = _UNUSUAL_STEP_FACTOR * max(median_s, SAMPLE_INTERVAL_S)
        usual = [change for change in self._step_changes if change.seconds <= limit_s]
        return sum(change.seconds for change in usual) / sum(change.steps for change in usual)

    def _update_cpu_percent(self, sample: Sample) -> None:
        """Measure the CPU use over the last second or two, however often samples are taken."""
        if self._cpu_samples and sample.at - self._cpu_samples[-1].at < SAMPLE_INTERVAL_S / 2:
            return  # The kernel counts CPU time too coarsely for so short a time.
        if self._cpu_samples:
            oldest = self._cpu_samples[0]
            used_s = max(sample.cpu_s - oldest.cpu_s, 0.0)
            self._cpu_percent = 100 * used_s / (sample.at - oldest.at)
        self._cpu_samples.append(sample)


def _count_own_work(pulse: Pulse) -> int:
    return pulse.collectives_done + pulse.items_moved + pulse.update_steps


def _has_phase_ended(old: Pulse, new: Pulse) -> bool:
    """Return whether the innermost phase of `old` is no longer the innermost one."""
    return bool(old.phase) and (old.phase, old.phase_since) != (new.phase, new.phase_since)
