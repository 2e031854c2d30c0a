"""Count time without the pauses of this process. Every deadline that survives a pause uses this.

A process is *paused* while it is suspended, sits in a debugger, or one of its threads holds the
interpreter lock. A plain timeout fires when it goes on, although the answer may be there.

This module reads no clock itself, so pure modules may import it.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

_INTERVALS_PER_PAUSE = 3
"""A gap of more than this many intervals between two ticks is a pause."""
_REMEMBERED_PAUSES = 64

_STEPS_PER_TIMEOUT = 50
"""Reading an answer takes a few passes of an event loop, and a program that is busy again and again
may be paused before each of them. So a timeout has to outlast many pauses.
"""
_MAX_STEP_S = 1.0
_TIMER_RESOLUTION_S = 1e-6


class AwakeClock:
    """Finds the pauses of this process in the gaps between its ticks.

    The owner must call `tick` about every `interval_s` seconds, or more often. `on_pause` is called
    with the length of each pause.
    """

    def __init__(self, interval_s: float, on_pause: Callable[[float], None] | None = None) -> None:
        self._interval_s = interval_s
        self._on_pause = on_pause
        self._last_tick: float | None = None
        self._skipped_s = 0.0
        self._pauses: deque[tuple[float, float]] = deque(maxlen=_REMEMBERED_PAUSES)

    def tick(self, now: float) -> float:
        """Note that the process runs at the monotonic time `now`, and return the time awake.

        A pause counts as one interval, so that even a process that hardly runs reaches a deadline.
        """
        last_tick = now if self._last_tick is None else self._last_tick
        self._last_tick = now
        gap_s = now - last_tick
        if gap_s > _INTERVALS_PER_PAUSE * self._interval_s:
            self._pauses.append((last_tick, now))
            self._skipped_s += gap_s - self._interval_s
            if self._on_pause is not None:
                self._on_pause(gap_s)
        return now - self._skipped_s

    def measure(self, start: float, end: float) -> float:
        """Return for how many seconds the process was surely awake between two monotonic times.

        Use it for times that were not taken by `tick`, such as those of another process.
        """
        seconds = end - start
        for paused_at, resumed_at in self._pauses:
            overlap_s = min(end, resumed_at) - max(start, paused_at)
            seconds -= max(overlap_s, 0.0)
        return max(seconds, 0.0)


def split_timeout(seconds: float, read_time: Callable[[], float]) -> Iterator[float]:
    """Yield the lengths of short waits, until the caller has been awake for `seconds`."""
    step_s = min(seconds / _STEPS_PER_TIMEOUT, _MAX_STEP_S)
    clock = AwakeClock(step_s)
    deadline = clock.tick(read_time()) + seconds
    yield step_s
    while (left_s := deadline - clock.tick(read_time())) > _TIMER_RESOLUTION_S:
        yield min(step_s, left_s)
