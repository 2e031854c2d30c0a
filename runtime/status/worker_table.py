"""Make the cells of the tables in which `peer-runtime status` shows workers and GPUs."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterable, Sequence
from math import isfinite
from typing import Any

from runtime.base.text.phrases import GIB, fold_names, format_duration, format_size
from runtime.errors import join_names
from runtime.status.last_progress import format_metric
from runtime.status.records import GpuStatus, WorkerStatus
from runtime.status.rollout_metrics import is_rollout_metric

PROCESS_TITLES = (
    "worker",
    "alias",
    "host",
    "pid",
    "state",
    "restarts",
    "cpu",
    "memory",
    "held",
    "gpu",
    "cause",
)
PROGRESS_TITLES = ("worker", "step", "age", "phase", "waits for", "metrics")
ALL_TITLES = (*PROCESS_TITLES[:-1], *PROGRESS_TITLES[1:], "cause")

MAX_NAMES = 2
"""A cell names so many hosts or ranges of workers, and counts the others."""
_MIN_SHOWN_HELD_BYTES = 2**20


def get_kind(worker: WorkerStatus) -> Hashable:
    """Return what workers must have in common to share a row."""
    # Ignore the numbers in these texts. Roles that a job makes as it runs differ only in their
    # numbers, and so do the waits of the ranks of a healthy role.
    texts = (worker.role, worker.phase, worker.waits_for, worker.cause)
    non_finite = frozenset(name for name, value in worker.metrics.items() if not isfinite(value))
    is_restarted = bool(worker.restart_count)
    has_no_process = worker.pid is None
    conditions = (worker.state, is_restarted, has_no_process, worker.waits_on, non_finite)
    return *conditions, *map(drop_numbers, texts)


def drop_numbers(text: str) -> str:
    return re.sub(r"\d+", "", text)


def format_worker_cells(workers: Sequence[WorkerStatus]) -> dict[str, str]:
    """Return the cells of workers of one kind, by the titles of their columns.

    Numbers that differ become a span, and texts are the first worker's. What is not known is empty.
    """
    first = workers[0]

    def format_field(name: str, format_value: Callable[[Any], str]) -> str:
        return format_span([getattr(worker, name) for worker in workers], format_value)

    metrics = []
    for name in dict.fromkeys(name for worker in workers for name in worker.metrics):
        if is_rollout_metric(name):
            continue  # Other lines of the status show the metrics of `rollouts`.
        values = [worker.metrics.get(name) for worker in workers]
        metrics.append(f"{name}={format_span(values, format_metric)}")
    gpu = [
        format_field("gpu_percent", _format_percent),
        format_field("gpu_memory_bytes", format_size),
    ]
    holds_much = any((worker.held_bytes or 0) >= _MIN_SHOWN_HELD_BYTES for worker in workers)
    phase = first.phase
    if phase and first.phase_s is not None:
        phase += f" ({format_field('phase_s', format_duration)})"
    wait = _describe_wait(first)
    if first.wait_s is not None:
        wait += f" ({format_field('wait_s', format_duration)})"
    return {
        "worker": fold_names((worker.name for worker in workers), MAX_NAMES),
        "alias": _join_distinct(worker.alias for worker in workers if worker.alias),
        "host": _join_distinct(worker.host for worker in workers),
        "pid": format_field("pid", str) if len(workers) == 1 else "",
        "state": first.state,
        "restarts": format_field("restart_count", str) if first.restart_count else "",
        "cpu": format_field("cpu_percent", _format_percent),
        "memory": format_field("memory_bytes", format_size),
        "held": format_field("held_bytes", format_size) if holds_much else "",
        "gpu": ", ".join(filter(None, gpu)),
        "step": format_field("step", str),
        "age": format_field("step_age_s", format_duration),
        "phase": phase,
        "waits for": wait,
        "metrics": " ".join(metrics),
        "cause": first.cause,
    }


def format_span(values: Iterable[float | None], format_value: Callable[[Any], str]) -> str:
    """Format the least and the greatest of the known values, as in "3..5", or else "3" or ""."""
    known = [value for value in values if value is not None]
    if not known:
        return ""
    least = format_value(min(known))
    greatest = format_value(max(known))
    return least if least == greatest else f"{least}..{greatest}"


def summarize_gpus(gpus: Sequence[GpuStatus]) -> str:
    """Describe a host's GPUs by the range of their use, as "8: 95-99 %, 61.2-63.0 of 79.6 GiB"."""
    parts = []
    percents = [gpu.percent for gpu in gpus if gpu.percent is not None]
    if percents:
        parts.append(f"{_format_range(percents, 0)} %")
    used_gib = [gpu.used_bytes / GIB for gpu in gpus if gpu.used_bytes is not None]
    total_gib = [gpu.total_bytes / GIB for gpu in gpus if gpu.total_bytes is not None]
    if used_gib and total_gib:
        parts.append(f"{_format_range(used_gib, 1)} of {_format_range(total_gib, 1)} GiB")
    if not parts:
        return str(len(gpus) or "")
    return f"{len(gpus)}: {', '.join(parts)}"


def _describe_wait(worker: WorkerStatus) -> str:
    """Return a text such as "trainer-5: all_reduce #9120".

    The names come first, since a narrow terminal cuts off the end.
    """
    text = worker.waits_for
    awaited = fold_names(worker.waits_on, MAX_NAMES)
    if awaited and awaited not in text:
        text = f"{awaited}: {text}"
    return text


def _join_distinct(names: Iterable[str]) -> str:
    distinct = list(dict.fromkeys(names))
    return join_names(distinct, MAX_NAMES) if distinct else ""


def _format_range(values: Sequence[float], decimals: int) -> str:
    least = f"{min(values):.{decimals}f}"
    most = f"{max(values):.{decimals}f}"
    return least if least == most else f"{least}-{most}"


def _format_percent(percent: float) -> str:
    return f"{percent:.0f} %"
