"""Reserve memory for the copy of a state, or refuse where the kernel would kill a process for it.

The ranks of a host save at the same moment, so the free memory is divided among them. But a rank
whose copy exceeds its share may just be the last, or have the largest state. It takes its pages in
steps, which the others see, and gives up only when the rest no longer fits.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path

from runtime.base.phrases import format_size
from runtime.processes import cgroups

_ALLOCATION_STEP_BYTES = 16 << 20
"""How much memory is taken between two measurements."""
_WRITER_PROCESS_BYTES = 16 << 20
"""The approximate memory of the process that writes a rank's part."""


def reserve(
    fd: int, size: int, local_ranks: int, *, content: str = "the state", remedy: str = "save less"
) -> None:
    """Make an empty file in memory `size` bytes long. Raises `OSError` if they do not fit.

    The error says that the file is for a copy of `content`, and recommends `remedy`.
    """
    limits = cgroups.find_memory_limits()
    # The other ranks may be taking a step just now, and each will need a writer.
    spare = (local_ranks - 1) * min(
        size, _ALLOCATION_STEP_BYTES
    ) + local_ranks * _WRITER_PROCESS_BYTES
    os.ftruncate(fd, size)
    available, _ = _measure_available_memory(limits)
    share = (available - spare) // local_ranks
    if size <= share // 2:
        return  # The pages come with the copy, which is faster.
    for taken in range(0, size, _ALLOCATION_STEP_BYTES):
        available, limit = _measure_available_memory(limits)
        if taken + available < size + spare:
            free = max(0, taken + available - spare)
            shortage = _explain_memory_shortage(size, free, limit, local_ranks)
            raise OSError(f"a copy of {content} {shortage}. Give the job more memory, or {remedy}")
        allocate_pages(fd, taken, min(_ALLOCATION_STEP_BYTES, size - taken))


def _measure_available_memory(
    limits: list[cgroups.MemoryLimit],
) -> tuple[int, cgroups.MemoryLimit | None]:
    """Return the bytes that still fit, and the cgroup limit that decides this, if one does."""
    import psutil

    available = psutil.virtual_memory().available
    tightest = None
    free_swap = _measure_free_swap() if limits else 0
    for limit in limits:
        available_in_cgroup = limit.measure_room(free_swap)
        if available_in_cgroup < available:
            available = available_in_cgroup
            tightest = limit
    return available, tightest


def _measure_free_swap() -> int:
    # psutil's `swap_memory` also reads /proc/vmstat, and warns in containers that lack it.
    for line in Path("/proc/meminfo").read_text().splitlines():
        if line.startswith("SwapFree:"):
            return int(line.split()[1]) << 10
    return 0


def allocate_pages(fd: int, start: int, size: int) -> None:
    """Give a part of a file in memory its pages, so that writing to it cannot cause a SIGBUS."""
    try:
        os.posix_fallocate(fd, start, size)
    except OSError as error:
        # A sandbox may lack the call. The pages then come with the copy.
        if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS):
            raise


def _explain_memory_shortage(
    size: int, free: int, limit: cgroups.MemoryLimit | None, local_ranks: int
) -> str:
    text = f"needs {format_size(size)} of memory"
    text += f", and {format_size(free)} are free"
    if limit is not None:
        text += f" within the limit of {format_size(limit.size)} (cgroup {limit.folder})"
    if local_ranks > 1:
        text += f"; each of the {local_ranks} ranks on this host keeps a copy of its own"
    return text
