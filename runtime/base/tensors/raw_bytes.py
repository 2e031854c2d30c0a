"""Read and write the memory of a tensor as bytes, and leave the tensor as it was.

`Tensor.numpy()` would do the same, but torch can never again resize a storage that numpy has seen.
Quantization-aware training and FSDP both resize theirs.
"""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any

from runtime.errors import MisuseError


class _TensorMemory(ctypes.Array[ctypes.c_char]):
    """Keeps a tensor alive for as long as a view of its bytes exists.

    One type of the greatest length serves all tensors, since making a type for each is slow.
    """

    _type_ = ctypes.c_char
    _length_ = 1 << 46
    __slots__ = ("tensor",)

    tensor: Any


def view_tensor_bytes(dense: Any) -> memoryview:
    """Return the memory of a tensor without gaps. It is a copy only if that is not on the CPU.

    The tensor must not be resized while the view is in use. Raise as `check_storage` does.
    """
    return view_checked_bytes(dense, check_storage(dense))


def view_checked_bytes(dense: Any, size: int) -> memoryview:
    """Do as `view_tensor_bytes` for a tensor whose storage is known to have its `size` bytes."""
    if not size:
        return memoryview(bytearray())
    if not dense.is_cpu:
        dense = dense.as_strided((size // dense.itemsize,), (1,)).cpu()
    address = dense.data_ptr()
    if not address:
        raise MisuseError("it has no memory")
    memory = _TensorMemory.from_address(address)
    memory.tensor = dense
    return memoryview(memory).cast("B")[:size]


def check_storage(tensor: Any) -> int:
    """Return how many bytes lie from a tensor's first element to the end of its last.

    Raise `MisuseError` if its storage lacks them, since reading them could crash the process.
    """
    count: int = tensor.numel()
    if not count:
        return 0
    if not tensor.is_contiguous():
        count = count_spanned_elements(tensor.shape, tensor.stride())
    item_bytes: int = tensor.itemsize
    if (tensor.storage_offset() + count) * item_bytes > tensor.untyped_storage().nbytes():
        raise MisuseError(
            "its storage was freed, as after offloading, or as FSDP2 frees a gathered copy. "
            "Load it back first"
        )
    return count * item_bytes


def count_spanned_elements(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Return how many elements of memory lie from a tensor's first element to its last."""
    return 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))
