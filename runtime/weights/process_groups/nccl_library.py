"""Call NCCL's public C functions, and create the CUDA streams on which they run.

torch's `ProcessGroupNCCL` is not used. It takes its streams from a pool of 32, so that groups would
wait for each other, and its two backends cannot connect to each other.

The declarations follow `nccl.h`. They are the same from NCCL 2.27 to 2.32, and in AMD's RCCL.
"""

from __future__ import annotations

import ctypes
import functools
import os
import sys
from collections.abc import Sequence
from contextlib import suppress
from ctypes import byref, c_char_p, c_int, c_size_t, c_uint, c_void_p
from typing import Any

import torch

from runtime.weights.process_groups.group_backend import TensorMessage

_SUCCESS = 0
_IN_PROGRESS = 7
_UINT8 = 1
_CONFIG_MAGIC = 0xCAFEBEEF
_CONFIG_VERSION = 21700
"""NCCL 2.17 has added the last fields of `_CommunicatorConfig`."""
_UNSET = -(2**31)
_NON_BLOCKING_STREAM = 1
"""Such a stream and the default stream do not wait for each other."""


class _UniqueId(ctypes.Structure):
    _fields_ = (("internal", ctypes.c_ubyte * 128),)


class _CommunicatorConfig(ctypes.Structure):
    """The beginning of `ncclConfig_t`. NCCL takes its defaults for the fields beyond `size`."""

    _fields_ = (
        ("size", c_size_t),
        ("magic", c_uint),
        ("version", c_uint),
        ("blocking", c_int),
        ("cgaClusterSize", c_int),
        ("minCTAs", c_int),
        ("maxCTAs", c_int),
    )


@functools.cache
def _find_function(name: str, result_type: type = c_int) -> Any:
    """Return the C function that torch itself calls by `name`. Raise `OSError` if there is none."""
    # Search as the dynamic linker does for torch: first the global symbols, and then the libraries
    # that torch depends on. That finds NCCL or RCCL wherever it is installed. A torch that has NCCL
    # linked in hides its functions, so go on to NVIDIA's wheel, and then to the system's library.
    wheels = [os.path.join(folder, "nvidia/nccl/lib/libnccl.so.2") for folder in sys.path]
    for path in (None, torch._C.__file__, *wheels, "libnccl.so.2"):
        with suppress(OSError, AttributeError):
            function = getattr(ctypes.CDLL(path), name)
            function.restype = result_type
            return function
    raise OSError(f"no library has the function {name}")


def _call(name: str, *arguments: object) -> None:
    _raise_if_failed(_find_function(name)(*arguments))


def _raise_if_failed(result: int) -> None:
    if result not in (_SUCCESS, _IN_PROGRESS):
        kind = _find_function("ncclGetErrorString", c_char_p)(result)
        details = _find_function("ncclGetLastError", c_char_p)(None)
        text = kind + b": " + details if details else kind
        raise RuntimeError(text.decode(errors="replace"))


@functools.cache
def find_release() -> str:
    """Return the release of this process's NCCL, such as "2.30.7", or "" if it has none."""
    code = c_int()
    try:
        _call("ncclGetVersion", byref(code))
    except OSError:
        return ""
    return f"{code.value // 10000}.{code.value // 100 % 100}.{code.value % 100}"


def make_unique_id() -> bytes:
    """Return the id by which the members of a new communicator find this process."""
    unique_id = _UniqueId()
    _call("ncclGetUniqueId", byref(unique_id))
    return bytes(unique_id)


def create_stream(device: torch.device) -> Any:
    """Return a new stream. `torch.cuda.Stream` would return one that others may be using."""
    name = "hipStreamCreateWithFlags" if torch.version.hip else "cudaStreamCreateWithFlags"
    handle = c_void_p()
    with torch.cuda.device(device):
        error = _find_function(name)(byref(handle), _NON_BLOCKING_STREAM)
    if error:
        raise RuntimeError(f"{name} gave error {error}")
    return torch.cuda.ExternalStream(handle.value, device)  # type: ignore[no-untyped-call]


class NcclCommunicator:
    """A communicator on the current GPU, which one thread at a time may use.

    It is non-blocking, since a blocking one cannot be aborted during a call. So NCCL connects and
    launches in the background, and the next `post` must wait until `is_idle`.
    """

    def __init__(self, unique_id: bytes, rank: int, size: int, max_channels: int) -> None:
        self._handle = c_void_p()
        config = _CommunicatorConfig(
            ctypes.sizeof(_CommunicatorConfig), _CONFIG_MAGIC, _CONFIG_VERSION, blocking=0
        )
        config.cgaClusterSize = config.minCTAs = _UNSET
        config.maxCTAs = max_channels
        root = _UniqueId.from_buffer_copy(unique_id)
        try:
            _call("ncclCommInitRankConfig", byref(self._handle), size, root, rank, byref(config))
        except RuntimeError:
            # NCCL returns a handle with the error if its background thread has failed at once.
            if self._handle:
                with suppress(RuntimeError):
                    self.abort()
            raise

    def post(self, messages: Sequence[TensorMessage], stream: Any) -> None:
        """Begin to launch one kernel for all `messages`, so that none of them waits for another."""
        _call("ncclGroupStart")
        try:
            for rank, tensor, is_send in messages:
                name = "ncclSend" if is_send else "ncclRecv"
                data = c_void_p(tensor.data_ptr())
                size = c_size_t(tensor.nbytes)
                _call(name, data, size, _UINT8, rank, self._handle, c_void_p(stream.cuda_stream))
        finally:
            _call("ncclGroupEnd")

    def is_idle(self) -> bool:
        """Return whether connecting or launching has ended. Raise if NCCL has met an error."""
        state = c_int()
        _call("ncclCommGetAsyncError", self._handle, byref(state))
        _raise_if_failed(state.value)
        return state.value == _SUCCESS

    def abort(self) -> None:
        """End the kernels, and free the communicator."""
        _call("ncclCommAbort", self._handle)
