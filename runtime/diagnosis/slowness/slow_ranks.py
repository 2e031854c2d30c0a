"""Name the ranks that the others keep waiting for, from the steps that `rank_waits.py` measures.

The manual calls such a *slow rank* a straggler.

A *window* holds the steps that one reading of the flight recorders has added. A rank is slow if it
is late in most steps of two windows in a row, and in more steps than chance can explain. That test
keeps large jobs with uneven steps quiet. Three steps must fit into the recorder's 2,000
collectives.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from statistics import median
from typing import NamedTuple

from runtime.diagnosis.slowness.rank_waits import MeasuredStep, WorkerOnHost
from runtime.diagnosis.verdicts import SlowRank
from runtime.errors import join_names

StepWindow = Sequence[MeasuredStep]

_MIN_DELAY = 0.05
"""A rank is late in a step if it has delayed the others by this share of the step."""
_MIN_LATE_SHARE = 0.7
_MAX_CHANCE = 1e-4
"""How likely it may be that some rank is late as often merely by chance."""
_WANTED_STEP_COUNT = 16
"""Older windows are added until there are this many steps. Fewer say too little of two ranks."""
_MIN_UNEVEN_WAIT = 0.1
_MAX_UNEVEN_LATE_SHARE = 0.85
_MAX_WINDOW_AGE = 1
"""A finding is dropped when more than this many readings in a row have brought no new step."""
_MAX_WORLD_AGE = 500
"""After this many such readings a group is forgotten. A restart has probably replaced it."""

_NCCL_NOTE = (
    "with NCCL a rank's lateness is that of its CPU: a slow GPU is not seen, and a late CPU costs "
    "less than stated while its GPU has work queued"
)


class Slowness(NamedTuple):
    """The slow ranks, and further sentences for the user."""

    slow_ranks: list[SlowRank]
    notes: list[str]


class SlowRankHistory:
    """The recent windows of each default group, and the `slowness` that follows from them."""

    def __init__(self) -> None:
        self.slowness = Slowness([], [])
        self._windows_by_world: dict[str, list[StepWindow]] = {}
        self._ages_by_world: Counter[str] = Counter()

    @property
    def measured_until(self) -> dict[str, float]:
        """Return the end of the newest step of each default group."""
        return {world: windows[-1][-1].end for world, windows in self._windows_by_world.items()}

    def add_window(
        self, steps_by_world: Mapping[str, StepWindow], obstacles: Sequence[str] = ()
    ) -> None:
        """Take in the new steps of one reading of the recorders, and judge all groups again.

        `obstacles` are notes on what has kept that reading from measuring steps.
        """
        self._ages_by_world.update(self._windows_by_world.keys())
        for world, steps in steps_by_world.items():
            if steps:
                earlier = self._windows_by_world.get(world, [])
                self._windows_by_world[world] = _select_recent_windows([*earlier, steps])
                self._ages_by_world[world] = 0

        slow_ranks = []
        notes = list(obstacles)
        for world, windows in list(self._windows_by_world.items()):
            if self._ages_by_world[world] <= _MAX_WINDOW_AGE:
                slowness = find_slow_ranks(windows)
                slow_ranks += slowness.slow_ranks
                notes += slowness.notes
            elif self._ages_by_world[world] > _MAX_WORLD_AGE:
                del self._windows_by_world[world]
                del self._ages_by_world[world]
        slow_ranks.sort(key=lambda rank: (-rank.cost, rank.worker))
        self.slowness = Slowness(slow_ranks, list(dict.fromkeys(notes)))


def describe_slow_rank(rank: SlowRank) -> str:
    """Return a sentence that says how often a rank was late, and what that has cost."""
    return (
        f"{rank.worker} on {rank.host} came last in {100 * rank.last_share:.0f} % of the steps, "
        f"and cost {100 * rank.cost:.0f} %"
    )


def describe_obstacles(unread: list[str], roles_without_steps: Sequence[str]) -> list[str]:
    """Return the notes for hosts and workers that gave no record, and for roles with no step."""
    notes = [
        f"cannot tell whether a rank of {role} is slow: torch's flight recorder is full, but holds "
        "fewer than three training steps. If this role trains, raise TORCH_FR_BUFFER_SIZE (default "
        "2000) until the collectives of three steps fit"
        for role in roles_without_steps
    ]
    if unread:
        names = join_names(unread, limit=3)
        notes.append(f"cannot tell whether a rank is slow: {names} gave no record of collectives")
    return notes


def find_slow_ranks(windows: Sequence[StepWindow]) -> Slowness:
    """Judge the windows of one default group. They come oldest first, and none is empty."""
    if len(windows) < 2:
        return Slowness([], [])
    steps = [step for window in windows for step in window]
    late_counts = _count_late_steps(steps)
    rank_count = steps[-1].rank_count
    usual_late_share = late_counts.total() / (len(steps) * rank_count)

    slow_ranks = []
    mostly_late = _select_mostly_late(windows[-1]) & _select_mostly_late(windows[-2])
    for name in sorted(mostly_late):
        chance = _bound_chance(late_counts[name], len(steps), usual_late_share)
        if chance * rank_count <= _MAX_CHANCE:
            cost = median(step.delays.get(name, 0.0) for step in steps)
            late_share = late_counts[name] / len(steps)
            slow_ranks.append(SlowRank(name.worker, name.host, late_share, cost))

    if slow_ranks:
        return Slowness(slow_ranks, [_NCCL_NOTE] if steps[-1].uses_nccl else [])
    return Slowness([], _describe_uneven_work(steps) + _describe_clock_error(steps))


def _select_recent_windows(windows: list[StepWindow]) -> list[StepWindow]:
    """Return the last two windows, and earlier ones if those have too few steps."""
    while len(windows) > 2 and sum(map(len, windows[1:])) >= _WANTED_STEP_COUNT:
        windows = windows[1:]
    return windows


def _count_late_steps(steps: Sequence[MeasuredStep]) -> Counter[WorkerOnHost]:
    counts: Counter[WorkerOnHost] = Counter()
    for step in steps:
        counts.update(name for name, delay in step.delays.items() if delay >= _MIN_DELAY)
    return counts


def _select_mostly_late(window: StepWindow) -> set[WorkerOnHost]:
    counts = _count_late_steps(window)
    return {name for name, count in counts.items() if count >= _MIN_LATE_SHARE * len(window)}


def _bound_chance(late_count: int, step_count: int, usual_late_share: float) -> float:
    """Return an upper bound for the chance that an ordinary rank is late in so many steps.

    This is Chernoff's bound for the binomial distribution.
    """
    late_share = late_count / step_count
    if late_share <= usual_late_share:
        return 1.0
    divergence = late_share * math.log(late_share / usual_late_share)
    if late_share < 1:
        divergence += (1 - late_share) * math.log((1 - late_share) / (1 - usual_late_share))
    return math.exp(-step_count * divergence)


def _describe_uneven_work(steps: Sequence[MeasuredStep]) -> list[str]:
    """Return a note if the ranks wait much in most steps, but not always for the same one."""
    wait = median(step.usual_wait for step in steps)
    late_counts = _count_late_steps(steps)
    if len(steps) < _WANTED_STEP_COUNT or wait < _MIN_UNEVEN_WAIT or len(late_counts) < 2:
        return []
    if max(late_counts.values()) > _MAX_UNEVEN_LATE_SHARE * len(steps):
        return []
    role = next(iter(late_counts)).role
    return [
        f"uneven work in {role}: the ranks wait for each other {100 * wait:.0f} % of "
        "the time, and the last one changes from step to step"
    ]


def _describe_clock_error(steps: Sequence[MeasuredStep]) -> list[str]:
    """Return a note if the error of the clocks may hide a rank that would otherwise be named."""
    error = median(step.clock_error for step in steps)
    if error < _MIN_DELAY:
        return []
    return [
        f"a slow rank that costs less than {100 * min(1.0, error):.0f} % would not be seen: the "
        "hosts' clocks could not be compared more exactly"
    ]
