"""Add up what a worker spends its time on, from the samples that its watcher takes.

The watcher takes a sample for each pulse. That alone would leave a short loop's shares uncertain by
several points for many minutes. So a young worker whose use of time keeps changing is sampled more
often, at random moments. An idle worker, or one with long steps, is never woken for that.

Sampling costs a call nothing. One sample a second is uncertain by 3 points after five minutes, so
the watcher takes up to ten.

Every worker imports this module as it starts, so it must stay light.
"""

from __future__ import annotations

import math
import os
from collections import deque

from runtime.status.pulse import MAX_TIME_USES, PULSE_INTERVAL_S, WORK, TimeUse

_MIN_INTERVAL_S = 0.1
_INTERVAL_PER_AGE = 1 / 2000
"""Intervals that grow at this rate keep the standard error of a share below one point."""
_INTERVAL_PER_SAMPLING_SECOND = 500
"""A worker with thousands of open calls is sampled less often, since each sample lists them."""
_MAX_COUNTED_COST_S = PULSE_INTERVAL_S / _INTERVAL_PER_SAMPLING_SECOND
_COST_SMOOTHING = 0.02
"""If the interval followed the cost of each sample, the uses that are cheap to see would gain."""

_FREQUENT_CHANGE_COUNT = 4
"""An actor that starts and answers one call makes three changes."""
_FREQUENT_CHANGE_WINDOW_S = 60.0

_MAX_WAKING_DELAY_S = 0.05
_MIN_COMPUTING_SHARE = 0.1
"""The share of a core that tells a process which computes from one that was not running."""


class TimeSampler:
    """Turns samples into sums. `now` is by the monotonic clock, and `cpu_s` by the process's."""

    def __init__(self, now: float, cpu_s: float) -> None:
        self.seconds_by_use: dict[TimeUse, float] = {}
        """The sums of the uses that were seen last. The agent has read the others long ago."""
        self.due_at = math.inf
        """When to take the next sample, unless a pulse comes first."""
        self._started_at = now
        self._sampled_at = now
        self._cpu_s = cpu_s
        self._usual_cost_s = 0.0
        self._use = WORK
        self._change_times: deque[float] = deque(maxlen=_FREQUENT_CHANGE_COUNT)

    def add(self, use: TimeUse, now: float, cpu_s: float, late_s: float, cost_s: float) -> None:
        """Credit the time since the last sample to `use`, and plan the next sample.

        The sample has come `late_s` after its time, and has taken `cost_s` of CPU time.
        """
        elapsed_s = now - self._sampled_at
        has_computed = cpu_s - self._cpu_s > _MIN_COMPUTING_SHARE * late_s
        kind, _ = use
        if late_s > _MAX_WAKING_DELAY_S and has_computed and kind in ("wait", "idle"):
            # Count the delay as work. The program was computing, and kept the GIL from the watcher
            # until the moment that it began to wait.
            self._credit(WORK, late_s)
            elapsed_s -= late_s
        self._credit(use, max(elapsed_s, 0.0))

        if use != self._use:
            self._change_times.append(now)
        self._use = use
        self._sampled_at = now
        self._cpu_s = cpu_s
        cost_s = min(cost_s, _MAX_COUNTED_COST_S)
        self._usual_cost_s += _COST_SMOOTHING * (cost_s - self._usual_cost_s)
        self.due_at = now + self._choose_interval(now)

    def _credit(self, use: TimeUse, seconds: float) -> None:
        sums = self.seconds_by_use
        sums[use] = sums.pop(use, 0.0) + seconds  # Reinserting moves the key to the end.
        if len(sums) > MAX_TIME_USES:
            del sums[next(iter(sums))]

    def _choose_interval(self, now: float) -> float:
        changes_often = (
            len(self._change_times) == _FREQUENT_CHANGE_COUNT
            and now - self._change_times[0] < _FREQUENT_CHANGE_WINDOW_S
        )
        mean_s = max(
            _MIN_INTERVAL_S,
            (now - self._started_at) * _INTERVAL_PER_AGE,
            self._usual_cost_s * _INTERVAL_PER_SAMPLING_SECOND,
        )
        if not changes_often or mean_s > PULSE_INTERVAL_S:
            return math.inf
        return mean_s * (0.5 + draw_chance())


def draw_chance() -> float:
    """Return a random number from 0 to 1."""
    # Avoid `random`, since drawing from it would change the numbers that a seeded program gets.
    return os.urandom(1)[0] / 255
