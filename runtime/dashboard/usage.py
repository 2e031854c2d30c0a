"""Say how much of their GPUs, CPUs and memory the workers use, in the words of `status`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any

from runtime.status import worker_table
from runtime.status.records import GpuStatus, JobStatus, WorkerStatus

_MAX_ROWS = 8
_UNKNOWN = "unknown"


class UsageDescriber:
    """Describes the workers of one status, one by one and by role."""

    def __init__(self, status: JobStatus) -> None:
        self._roles = status.roles
        self._gpus = {(host.host, gpu.number): gpu for host in status.hosts for gpu in host.gpus}

    def describe_gpus(self, worker: WorkerStatus) -> dict[str, Any] | None:
        """Return how busy and how full a worker's GPUs are, in percent, or None if it has none."""
        if not _has_gpus(worker):
            return None
        gpus = self._find_gpus([worker])
        fills = [
            100 * gpu.used_bytes / gpu.total_bytes
            for gpu in gpus
            if gpu.used_bytes is not None and gpu.total_bytes
        ]
        # Report the fullest GPU, since that is the first to run out of memory.
        return {"busy": worker.gpu_percent, "full": max(fills, default=None)}

    def group_workers(self) -> list[list[WorkerStatus]]:
        """Return the workers of each row of the table."""
        roles = [
            [worker for worker in workers if worker.state == "running"]
            for workers in self._roles.values()
        ]
        groups = [workers for workers in roles if workers]
        if len(groups) > _MAX_ROWS:
            # A job can have hundreds of roles, since each actor of a Ray program is one. Give the
            # largest roles a row each, and merge the rest into the last row.
            groups.sort(key=len, reverse=True)
            groups[_MAX_ROWS - 1 :] = [list(chain.from_iterable(groups[_MAX_ROWS - 1 :]))]
        return groups

    def build_table(self) -> list[list[str]]:
        """Return the titles and a row for each role, without the columns that are empty."""
        rows = [self._build_row(workers) for workers in self.group_workers()]
        if not rows:
            return []
        titles = [title for title in rows[0] if any(row[title] for row in rows)]
        return [titles, *([row[title] for title in titles] for row in rows)]

    def _build_row(self, workers: Sequence[WorkerStatus]) -> dict[str, str]:
        cells = worker_table.format_worker_cells(workers)
        step_times = [worker.step_time_s for worker in workers]
        return {
            "workers": cells["worker"],
            "GPUs: use, memory": self._summarize_gpus(workers),
            "CPU": cells["cpu"] or _UNKNOWN,
            "memory": cells["memory"] or _UNKNOWN,
            "step time": worker_table.format_span(step_times, _format_step_time),
        }

    def _summarize_gpus(self, workers: Sequence[WorkerStatus]) -> str:
        known = worker_table.summarize_gpus(self._find_gpus(workers))
        unknown_count = sum(_has_gpus(worker) and worker.gpu_percent is None for worker in workers)
        if not unknown_count:
            return known
        return f"{known} ({unknown_count} {_UNKNOWN})" if known else _UNKNOWN

    def _find_gpus(self, workers: Sequence[WorkerStatus]) -> list[GpuStatus]:
        """Return the GPUs that these workers are known to use. A shared one counts once."""
        places = {(worker.host, number) for worker in workers for number in worker.gpus}
        return [self._gpus[place] for place in places if place in self._gpus]


def _format_step_time(seconds: float) -> str:
    return f"{seconds:.2g} s" if seconds < 10 else f"{seconds:.0f} s"


def _has_gpus(worker: WorkerStatus) -> bool:
    return worker.state == "running" and bool(worker.gpu_count or worker.gpus)
