"""Provide the shared memory into which a rank copies its state or its weights, and pin it for GPUs.

The memory is refused where the kernel would kill a process for it. The ranks of a host copy at the
same moment, so the free memory is divided among them. But a rank whose copy exceeds its share may
just be the last, or have the largest state. It takes its pages in steps, which the others see, and
gives up only when the rest no longer fits.
"""

from __future__ import annotations

import ctypes
import errno
import logging
import os
import weakref
from importlib import import_module
from pathlib import Path
from typing import Any

from runtime.base.concurrency.serial import SerialExecutor
from runtime.base.logs import warn_once
from runtime.base.text.phrases import format_size
from runtime.processes import cgroups

logger = logging.getLogger(__name__)

_CUDA_HOST_REGISTER_PORTABLE = 1
"""`cudaHostRegisterPortable`: the memory counts as pinned for all devices."""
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
    other_steps_bytes = (local_ranks - 1) * min(size, _ALLOCATION_STEP_BYTES)
    writers_bytes = local_ranks * _WRITER_PROCESS_BYTES
    spare = other_steps_bytes + writers_bytes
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


class MemoryPin:
    """Keeps one mapping pinned, so that GPUs copy to and from it directly.

    The pin ends with `release`, or when this object is collected. It holds the mapping until then.
    `content` says in a warning what the memory is for.
    """

    def __init__(self, content: str) -> None:
        self._content = content
        self._has_tried = False
        self._unpin: weakref.finalize[[memoryview, Any, int], MemoryPin] | None = None

    @property
    def is_held(self) -> bool:
        """Return whether the memory is pinned."""
        return self._unpin is not None and self._unpin.alive

    def try_once(self, view: memoryview, device: Any) -> None:
        """Pin `view` through the GPU `device`, or warn if CUDA refuses. Later calls do nothing."""
        if self._has_tried:
            return
        self._has_tried = True
        # A CUDA call that fails leaves its error with the calling thread, whose next kernel launch
        # would raise it, and not every torch binds cudaGetLastError. So a thread of its own makes
        # the call. We wait for it: beside the training it could break the capture of a CUDA graph.
        try:
            SerialExecutor("pin memory").submit(_register_with_cuda, view, device).result()
        except RuntimeError as error:
            # A state that grows would repeat the warning with every save.
            warn_once(
                logger,
                f"cannot pin the memory for {self._content} ({error}), so GPUs copy more slowly. "
                "Check the host's free memory and `ulimit -l`",
            )
            return
        self._unpin = weakref.finalize(self, _unregister_from_cuda, view, device, os.getpid())
        self._unpin.atexit = False  # At exit CUDA may be gone, and the kernel frees everything.

    def release(self) -> None:
        """Unpin the memory, if it is pinned."""
        if self._unpin is not None:
            self._unpin()


def _register_with_cuda(view: memoryview, device: Any) -> None:
    cuda = import_module("torch.cuda")
    with cuda.device(device):  # A new thread would otherwise make a context on GPU 0.
        result = cuda.cudart().cudaHostRegister(
            _get_address(view), len(view), _CUDA_HOST_REGISTER_PORTABLE
        )
    if int(result) != 0:
        raise RuntimeError(f"cudaHostRegister gave CUDA error {int(result)}")


def _unregister_from_cuda(view: memoryview, device: Any, owner_pid: int) -> None:
    # The child of a fork must not call CUDA, and the registration is its parent's.
    if os.getpid() == owner_pid:
        cuda = import_module("torch.cuda")
        with cuda.device(device):
            cuda.cudart().cudaHostUnregister(_get_address(view))


def _get_address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))
