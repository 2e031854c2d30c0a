"""Pin host memory that torch has not allocated, so that GPUs copy to and from it directly."""

from __future__ import annotations

import ctypes
from collections.abc import Iterator
from contextlib import contextmanager
from importlib import import_module
from typing import Any

from runtime.base.serial import SerialExecutor

_CUDA_HOST_REGISTER_PORTABLE = 1
"""`cudaHostRegisterPortable`: the memory counts as pinned for all devices."""


def pin_memory(view: memoryview, device: Any) -> None:
    """Register the memory with CUDA on `device`. Raise `RuntimeError` if CUDA refuses."""
    # A CUDA call that fails leaves its error with the calling thread, whose next kernel launch
    # would raise it, and not every torch binds cudaGetLastError. So a thread of its own makes
    # the call. We wait for it: beside the training it could break the capture of a CUDA graph.
    SerialExecutor("pin memory").submit(_register_with_cuda, view, device).result()


def unpin_memory(view: memoryview, device: Any) -> None:
    """Undo `pin_memory`. Call this before the memory is unmapped, and never in a forked child."""
    with _use_cudart(device) as cudart:
        cudart.cudaHostUnregister(_get_address(view))


def _register_with_cuda(view: memoryview, device: Any) -> None:
    with _use_cudart(device) as cudart:
        result = cudart.cudaHostRegister(
            _get_address(view), len(view), _CUDA_HOST_REGISTER_PORTABLE
        )
    if int(result) != 0:
        raise RuntimeError(f"cudaHostRegister gave CUDA error {int(result)}")


@contextmanager
def _use_cudart(device: Any) -> Iterator[Any]:
    """Yield CUDA's runtime on `device`, since a new thread would make a context on GPU 0."""
    cuda = import_module("torch.cuda")
    with cuda.device(device):
        yield cuda.cudart()


def _get_address(view: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(view))
