"""Ask `nvidia-smi` how busy this host's GPUs are, and which processes hold their memory.

The program can hang for good when a GPU has failed, so call `read_gpus` on a thread.
"""

from __future__ import annotations

import subprocess
from typing import NamedTuple

from runtime.base.text.phrases import MIB
from runtime.processes.tools import run_tool

_GPU_FIELDS = ("index", "uuid", "utilization.gpu", "memory.used", "memory.total", "name")
_PROCESS_FIELDS = ("pid", "gpu_uuid", "used_gpu_memory")


class ListedGpu(NamedTuple):
    """One GPU. A value is None where the GPU does not offer it, as with MIG or unified memory."""

    number: int
    uuid: str
    model: str
    percent: float | None
    used_bytes: int | None
    total_bytes: int | None


class ListedGpuProcess(NamedTuple):
    """One process's use of one GPU. In a container, `pid` may be the pid on the host."""

    pid: int
    gpu_uuid: str
    used_bytes: int | None


class GpuReading(NamedTuple):
    """What `nvidia-smi` has listed."""

    gpus: tuple[ListedGpu, ...] = ()
    processes: tuple[ListedGpuProcess, ...] = ()


def read_gpus(timeout_s: float) -> GpuReading:
    """Return the GPUs and their processes. There are none if `nvidia-smi` is missing or fails."""
    gpus = []
    for number, uuid, percent, used, total, model in _query("gpu", _GPU_FIELDS, timeout_s):
        busy_percent = float(percent) if percent.isdecimal() else None
        gpus.append(
            ListedGpu(int(number), uuid, model, busy_percent, _parse_mib(used), _parse_mib(total))
        )
    if not gpus:
        return GpuReading()
    processes = [
        ListedGpuProcess(int(pid), uuid, _parse_mib(used))
        for pid, uuid, used in _query("compute-apps", _PROCESS_FIELDS, timeout_s)
    ]
    return GpuReading(tuple(gpus), tuple(processes))


def _query(subject: str, fields: tuple[str, ...], timeout_s: float) -> list[list[str]]:
    """Run one query whose first field is a number, and return its rows."""
    command = [
        "nvidia-smi",
        f"--query-{subject}={','.join(fields)}",
        "--format=csv,noheader,nounits",
    ]
    try:
        result = run_tool(command, timeout_s)
    except (OSError, subprocess.TimeoutExpired):
        return []

    # Skip the lines that are not rows. Complaints, such as about one failed GPU, come between the
    # rows of the other GPUs.
    rows = []
    for line in result.stdout.decode(errors="replace").splitlines():
        cells = [cell.strip() for cell in line.split(",", len(fields) - 1)]
        if len(cells) == len(fields) and cells[0].isdecimal():
            rows.append(cells)
    return rows


def _parse_mib(text: str) -> int | None:
    """Return a size in bytes, or None for a text such as "[N/A]" or "[Not Supported]"."""
    return int(text) * MIB if text.isdecimal() else None
