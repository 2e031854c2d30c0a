"""Measure the CPU time and the memory that a group's worker uses."""

from __future__ import annotations

import resource
import sys
import time

from runtime.base import gpu
from runtime.base.text.phrases import GIB
from runtime.cluster.messages import WorkerUsage
from runtime.worker.identity import current_worker


class UsageMeter:
    """Measures this process. It remembers the CPU time from one measurement to the next."""

    def __init__(self) -> None:
        self._last_measured_at = time.monotonic()
        self._last_cpu_s = time.process_time()

    def measure_usage(self) -> WorkerUsage:
        """Return this worker's CPU and memory use. CPU is averaged since the last call."""
        peak_kib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        gpu_bytes, peak_gpu_bytes = _measure_gpu_memory()
        return WorkerUsage(
            cpu_percent=self._measure_cpu_percent(),
            memory_bytes=_measure_memory(),
            peak_memory_bytes=peak_kib * 1024,
            gpu_memory_bytes=gpu_bytes,
            peak_gpu_memory_bytes=peak_gpu_bytes,
        )

    def _measure_cpu_percent(self) -> float:
        now = time.monotonic()
        cpu_s = time.process_time()
        percent = 100 * (cpu_s - self._last_cpu_s) / (now - self._last_measured_at)
        self._last_measured_at = now
        self._last_cpu_s = cpu_s
        return percent


def report_memory() -> None:
    """Report this worker's memory as metrics, which `peer-runtime status` shows."""
    metrics = {"memory_gib": _measure_memory() / GIB}
    if gpu.is_cuda_started():
        gpu_bytes, _ = _measure_gpu_memory()
        metrics["gpu_gib"] = gpu_bytes / GIB
    current_worker().report(None, **metrics)


def _measure_memory() -> int:
    """Return the resident memory of this process, in bytes."""
    import psutil  # Most workers are never asked, and need not pay for the import.

    return int(psutil.Process().memory_info().rss)


def _measure_gpu_memory() -> tuple[int, int]:
    """Return the bytes that torch has reserved on this worker's GPU: now, and at its peak."""
    if not gpu.is_cuda_started():
        return 0, 0
    cuda = sys.modules["torch.cuda"]
    # Name the device explicitly. This may run on the peer loop's thread, which has not selected the
    # worker's GPU.
    device = gpu.get_selected()
    return cuda.memory_reserved(device), cuda.max_memory_reserved(device)
