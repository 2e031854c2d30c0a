"""Name the workers that the others of their role keep waiting for at `runtime.barrier`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_high

from runtime.base.text.phrases import fold_names
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.verdicts import MAX_NAME_RANGES

_LATE_S = 10.0
"""A worker is late once it has kept the others waiting for this long, in sum."""
_MAX_ADDED_S = 3.5
"""The most that the sum grows at once. So one long wait, as for a save, makes nobody late."""
_OWN_WAIT_WEIGHT = 3.0
"""A worker's own waits count this many times in its favour, so uneven steps name nobody."""
_TOLERATED_SHARE = 0.05
"""Waits for up to this share of the time do not add up."""
_MEMORY_S = 15.0
"""If nobody waits any more, a late worker is forgotten after this long, or after two steps."""


@dataclass
class _Lateness:
    """A bounded sum of one process's lateness (a CUSUM), in which only recent waits count."""

    worker: WorkerActivity
    sum_s: float = 0.0
    pending_s: float = 0.0
    """The lateness that is added to the sum when the worker passes its next barrier."""

    def advance(self, worker: WorkerActivity, usual_wait_s: float) -> None:
        """Count the time since the last check, in which the role has waited `usual_wait_s`."""
        if not worker.phase:  # A phase declares that the worker may take long.
            self.pending_s += usual_wait_s
        self.pending_s -= _OWN_WAIT_WEIGHT * (worker.barrier_wait_s - self.worker.barrier_wait_s)
        self.pending_s -= _TOLERATED_SHARE * (worker.age_s - self.worker.age_s)
        if worker.barriers_passed != self.worker.barriers_passed:
            memory_s = max(_MEMORY_S, 2 * (worker.step_time_s or 0.0))
            sum_s = self.sum_s + min(self.pending_s, _MAX_ADDED_S)
            self.sum_s = min(max(sum_s, 0.0), _LATE_S + _TOLERATED_SHARE * memory_s)
            self.pending_s = 0.0
        self.worker = worker

    @property
    def is_late(self) -> bool:
        """Judge the sum. What speaks for the worker counts at once, since no barrier may follow."""
        return self.sum_s + min(self.pending_s, 0.0) >= _LATE_S


class LateWorkerFinder:
    """Follows the lateness of each process that runs."""

    def __init__(self) -> None:
        self._lateness_by_process: dict[tuple[str, int], _Lateness] = {}

    def update(self, workers: Sequence[WorkerActivity]) -> list[WorkerActivity]:
        """Take in the activity of all workers that run, and return those that are late."""
        running = {}
        waits_by_role = defaultdict[str, list[float]](list)
        for worker in workers:
            lateness = self._lateness_by_process.get((worker.name, worker.pid), _Lateness(worker))
            running[worker.name, worker.pid] = lateness
            wait_s = worker.barrier_wait_s - lateness.worker.barrier_wait_s
            waits_by_role[worker.role].append(wait_s)
        self._lateness_by_process = running

        usual_waits = {role: median_high(waits) for role, waits in waits_by_role.items()}
        for worker in workers:
            running[worker.name, worker.pid].advance(worker, usual_waits[worker.role])
        return [lateness.worker for lateness in running.values() if lateness.is_late]


def describe_late_workers(workers: Sequence[WorkerActivity]) -> str:
    """Return a sentence that names late workers."""
    names = fold_names([worker.name for worker in workers], MAX_NAME_RANGES)
    return f"the others wait for {names} at barriers"
