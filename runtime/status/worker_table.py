"""Make the cells of the tables in which `peer-runtime status` shows workers and GPUs."""

from __future__ import annotations

from collections.abc import Sequence

from runtime.base.phrases import fold_names, format_duration, format_size
from runtime.status.records import GpuStatus, WorkerStatus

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

_GIB = 2**30
_MAX_AWAITED_RANGES = 2
_MIN_SHOWN_HELD_BYTES = 2**20


def format_worker_cells(worker: WorkerStatus) -> dict[str, str]:
    """Return a worker's cells by the titles of their columns. What is not known is empty."""
    metrics = [f"{name}={_format_metric(value)}" for name, value in worker.metrics.items()]
    gpu = [_format_percent(worker.gpu_percent), _format_bytes(worker.gpu_memory_bytes)]
    held_bytes = worker.held_bytes or 0
    phase = worker.phase
    if phase and worker.phase_s is not None:
        phase += f" ({format_duration(worker.phase_s)})"
    return {
        "worker": worker.name,
        "alias": worker.alias or "",
        "host": worker.host,
        "pid": "" if worker.pid is None else str(worker.pid),
        "state": worker.state,
        "restarts": str(worker.restart_count or ""),
        "cpu": _format_percent(worker.cpu_percent),
        "memory": _format_bytes(worker.memory_bytes),
        "held": format_size(held_bytes) if held_bytes >= _MIN_SHOWN_HELD_BYTES else "",
        "gpu": ", ".join(filter(None, gpu)),
        "step": "" if worker.step is None else str(worker.step),
        "age": "" if worker.step_age_s is None else format_duration(worker.step_age_s),
        "phase": phase,
        "waits for": _describe_wait(worker),
        "metrics": " ".join(metrics),
        "cause": worker.cause,
    }


def summarize_gpus(gpus: Sequence[GpuStatus]) -> str:
    """Describe a host's GPUs by the range of their use, as "8: 95-99 %, 61.2-63.0 of 79.6 GiB"."""
    parts = []
    percents = [gpu.percent for gpu in gpus if gpu.percent is not None]
    if percents:
        parts.append(f"{_format_range(percents, 0)} %")
    used_gib = [gpu.used_bytes / _GIB for gpu in gpus if gpu.used_bytes is not None]
    total_gib = [gpu.total_bytes / _GIB for gpu in gpus if gpu.total_bytes is not None]
    if used_gib and total_gib:
        parts.append(f"{_format_range(used_gib, 1)} of {_format_range(total_gib, 1)} GiB")
    if not parts:
        return str(len(gpus) or "")
    return f"{len(gpus)}: {', '.join(parts)}"


def _describe_wait(worker: WorkerStatus) -> str:
    """Return a text such as "trainer-5: all_reduce #9120 (1 min 2 s)".

    The names come first, since a narrow terminal cuts off the end.
    """
    text = worker.waits_for
    awaited = fold_names(worker.waits_on, _MAX_AWAITED_RANGES)
    if awaited and awaited not in text:
        text = f"{awaited}: {text}"
    if worker.wait_s is not None:
        text += f" ({format_duration(worker.wait_s)})"
    return text


def _format_range(values: Sequence[float], decimals: int) -> str:
    least = f"{min(values):.{decimals}f}"
    most = f"{max(values):.{decimals}f}"
    return least if least == most else f"{least}-{most}"


def _format_percent(percent: float | None) -> str:
    return "" if percent is None else f"{percent:.0f} %"


def _format_bytes(size: int | None) -> str:
    return "" if size is None else format_size(size)


def _format_metric(value: float) -> str:
    """Round a metric to five digits. Large values are usually counts, and keep all their digits."""
    if 1e5 <= abs(value) < 1e15:
        return f"{value:.0f}"
    return f"{value:.5g}"
