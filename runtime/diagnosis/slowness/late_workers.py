"""Name the workers that the others of their role are waiting for at `runtime.barrier`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from statistics import median_high

from runtime.base.text.phrases import fold_names
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.verdicts import MAX_NAME_RANGES

_LATE_S = 10.0
"""A worker is late once it has kept the others waiting for this long, in sum."""
_OWN_WAIT_WEIGHT = 3.0
"""A worker's own waits count this many times in its favour, so uneven steps name nobody."""
_TOLERATED_SHARE = 0.05
"""Waits for up to this share of the time do not add up."""
_MEMORY_S = 15.0
"""If nobody waits any more, a late worker is forgotten after this long, or after two steps."""


class LateWorkerFinder:
    """Keeps a bounded sum of each worker's lateness (a CUSUM), so that only recent waits count."""

    def __init__(self) -> None:
        self._processes: dict[tuple[str, int], tuple[WorkerActivity, float]] = {}

    def update(self, workers: Sequence[WorkerActivity]) -> list[WorkerActivity]:
        """Take in the activity of all workers that run, and return those that are late."""
        earlier = self._processes
        waits_by_role = defaultdict[str, list[float]](list)
        for worker in workers:
            before, _ = earlier.setdefault((worker.name, worker.pid), (worker, 0.0))
            waits_by_role[worker.role].append(worker.barrier_wait_s - before.barrier_wait_s)
        usual_waits = {role: median_high(waits) for role, waits in waits_by_role.items()}

        self._processes = {}
        for worker in workers:
            before, lateness_s = earlier[worker.name, worker.pid]
            if not worker.phase:  # A phase declares that the worker may take long.
                lateness_s += usual_waits[worker.role]
            lateness_s -= _OWN_WAIT_WEIGHT * (worker.barrier_wait_s - before.barrier_wait_s)
            lateness_s -= _TOLERATED_SHARE * (worker.age_s - before.age_s)
            memory_s = max(_MEMORY_S, 2 * (worker.step_time_s or 0.0))
            lateness_s = min(max(lateness_s, 0.0), _LATE_S + _TOLERATED_SHARE * memory_s)
            self._processes[worker.name, worker.pid] = (worker, lateness_s)
        return [worker for worker, lateness_s in self._processes.values() if lateness_s >= _LATE_S]


def describe_late_workers(workers: Sequence[WorkerActivity]) -> str:
    """Return a sentence that names late workers."""
    names = fold_names([worker.name for worker in workers], MAX_NAME_RANGES)
    return f"the others wait for {names} at barriers"
