"""Tensors and arrays as a short description and one raw buffer.

numpy and torch are looked at only where they are loaded already: a value cannot be a tensor in a process
that never imported torch. A process that *receives* one imports it then. What arrives is writable and,
where the buffer it came in is, shares its memory; a read-only buffer is copied once.

    torch    strided, plain `torch.Tensor` of every dtype, with `requires_grad` but without its graph;
             from another device by way of the CPU. Its strides stay, unless it has gaps (`x[:, ::2]`),
             which do not travel. Tensors that show the same memory from end to end (tied weights, `w` and
             `w.t()`) share it over there. Parameters and other subclasses, those with attributes of their
             own, sparse, quantized, nested and meta tensors are pickled (`wire.reducers`).
    numpy    `numpy.ndarray` of every dtype without objects, structured ones and datetimes included, in
             C or Fortran order (anything else arrives in C order); scalars. The rest is pickled.
"""

from __future__ import annotations

import importlib
import re
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache
from pickle import PickleBuffer
from typing import Any

from runtime.errors import WireError
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuBytes, GpuCopy, GpuMode

_RAW_KINDS = frozenset("biufcSUmM")
_SCALAR_KINDS = frozenset("biufcmM")
_MAX_DIMENSIONS = 64
_DTYPE = re.compile(r"[<>|][biufcSUmMV][0-9]{0,9}(\[[0-9]{0,9}[A-Za-zμ]{1,2}\])?")
"""How numpy writes dtypes that are not structured; it would read much else."""

_MISFITS = (
    TypeError, ValueError, LookupError, AttributeError, ArithmeticError, RuntimeError, MemoryError,
    SyntaxError, ImportError,
)  # fmt: skip
"""What numpy and torch raise for descriptions that make no sense."""

_BUFFERS = frozenset({bytes, bytearray, memoryview})
PINNED_LIMIT = 1 << 30
"""The most that one value pins. Torch keeps pinned memory for good, and rounds its blocks up."""
_LEAST_LEFT_BYTES = 64 * 1024
"""Smaller tensors are not worth being left on their GPU."""
_module = cache(importlib.import_module)

Description = list[Any]
"""Plain data: what `restore_*` needs beside the buffer."""
Described = tuple[int, Description, Any]
"""Which kind, its description, and its raw bytes; or the tensor before it that shows the same memory."""


class TensorEncodingState:
    """The state of reading the tensors of one value."""

    def __init__(self, gpu_mode: GpuMode = GpuMode.COPY) -> None:
        self.gpu_mode = gpu_mode
        self.pinned_room = PINNED_LIMIT if gpu_mode is GpuMode.QUEUE else 0
        """How many more bytes may be copied without waiting."""
        self.known: dict[tuple[int, int], Any] = {}
        """The first tensor that shows a stretch of memory, by address and size."""
        self.gpu_copies: dict[int, tuple[PickleBuffer, GpuCopy | GpuBytes]] = {}
        """The buffers that a pickler was given in place of what is on a GPU, with that, by `id`."""


def describer(kind: type) -> Callable[[Any, TensorEncodingState], Described | None] | None:
    """For a type that this module knows: what describes its values, or returns None for one that has to be
    pickled.
    """
    torch = sys.modules.get("torch")
    if torch is not None and kind is getattr(torch, "Tensor", None):
        return _describe_tensor
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        if kind is getattr(numpy, "ndarray", None):
            return _describe_array
        if kind.__module__ == "numpy" and issubclass(kind, numpy.generic):
            return _describe_scalar
    return None


TENSOR, ARRAY, SCALAR = 0, 1, 2


def restore(which: int, description: object, source: Any) -> Any:
    """The value that was described, from its bytes or from the tensor whose memory it shows.

    Raises `WireError` when the two do not fit together.
    """
    if type(description) is not list or not description:
        raise WireError("malformed tensor", "no description")
    try:
        buffer = source if type(source) in _BUFFERS else _bytes_of(_flat(source.detach()))
        if which == TENSOR:
            return _restore_tensor(*description, buffer=buffer)
        if which == ARRAY:
            return _restore_array(*description, buffer=buffer)
        return _restore_scalar(*description, buffer=buffer)
    except WireError:
        raise
    except _MISFITS as error:
        raise WireError("malformed tensor", f"{type(error).__name__}: {error}"[:200]) from None


def writable(buffer: Buffer) -> bytearray | memoryview:
    """The buffer itself if it may be written to, else a copy."""
    if isinstance(buffer, bytearray):
        return buffer
    view = memoryview(buffer)
    return bytearray(view) if view.readonly else view


# torch


def _describe_tensor(tensor: Any, reading: TensorEncodingState) -> Described | None:
    return None if tensor.__dict__ else _take_apart(tensor, reading)


def _take_apart(tensor: Any, reading: TensorEncodingState) -> Described | None:
    torch = sys.modules["torch"]
    if tensor.layout is not torch.strided or tensor.is_quantized:
        return None
    if tensor.is_meta or tensor.is_nested:
        return None
    wanted = tensor.requires_grad
    plain = tensor.detach() if wanted else tensor
    if plain.is_conj() or plain.is_neg():
        plain = plain.resolve_conj().resolve_neg()
    flat = _flat(plain)
    description: Description = [str(plain.dtype)[6:], list(plain.shape)]  # without "torch."
    if flat is None:
        flat = _flat(plain.contiguous())
    elif not plain.is_contiguous():
        description += [wanted, list(plain.stride())]
    if wanted and len(description) == 2:
        description.append(True)
    address = flat.data_ptr()
    # Only the sender's own memory is known by its address: that of a copy could be used again.
    is_own_memory = address and address == tensor.data_ptr()
    if is_own_memory:
        first = reading.known.setdefault((address, flat.nbytes), tensor)
        if first is not tensor:
            return TENSOR, description, first
    if flat.is_cuda and 0 < flat.nbytes <= reading.pinned_room:
        reading.pinned_room -= flat.nbytes
        with suppress(RuntimeError):  # without pinned memory, waiting is the only way
            return TENSOR, description, GpuCopy(flat.view(torch.uint8))
    # A copy that was made here is not left on the GPU, which may have no room for many of them.
    may_stay = flat.is_cuda and is_own_memory and reading.gpu_mode is not GpuMode.COPY
    if may_stay and flat.nbytes >= _LEAST_LEFT_BYTES:
        return TENSOR, description, GpuBytes(flat.view(torch.uint8))
    return TENSOR, description, _bytes_of(flat)


def _flat(tensor: Any) -> Any:
    """The memory from its first to its last element, as one row; None if there are gaps in it."""
    count = tensor.numel()
    span = count if tensor.is_contiguous() else _span(tensor.shape, tensor.stride())
    return tensor.as_strided((span,), (1,)) if span <= count else None


def _span(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Elements from the first to the last one, in memory."""
    return 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))


def _bytes_of(flat: Any) -> Buffer:
    if flat.numel() == 0:
        return b""
    raw: memoryview = flat.cpu().view(sys.modules["torch"].uint8).numpy().data
    return raw


def rebuild_tensor(description: Description, source: Any, attributes: dict[str, Any] | None) -> Any:
    """What pickles of tensors call on arrival (see `wire.values`)."""
    tensor = restore(TENSOR, description, source)
    if attributes:
        vars(tensor).update(attributes)
    return tensor


def reduce_tensor(tensor: Any, reading: TensorEncodingState) -> tuple[Any, ...]:
    """For a pickler: how to rebuild `tensor` from a view of its bytes."""
    described = _take_apart(tensor, reading)
    if described is None:
        reduced: tuple[Any, ...] = tensor.__reduce_ex__(5)
        return reduced
    _, description, source = described
    if type(source) in _BUFFERS:
        source = PickleBuffer(source)
    elif type(source) in (GpuCopy, GpuBytes):
        buffer = PickleBuffer(bytearray(1))  # only a token, which the pickler hands back to us
        reading.gpu_copies[id(buffer)] = (buffer, source)
        source = buffer
    return rebuild_tensor, (description, source, vars(tensor) or None)


def _restore_tensor(
    dtype: str,
    shape: list[int],
    wanted: bool = False,
    strides: list[int] | None = None,
    *,
    buffer: Buffer,
) -> Any:
    torch = _module("torch")
    kind = vars(torch).get(dtype) if type(dtype) is str else None  # getattr would import modules
    if not isinstance(kind, torch.dtype):
        raise WireError("malformed tensor", f"no such dtype: {dtype!r}")
    count = _elements(shape)
    if strides is not None and count:
        _elements(strides)  # are numbers, and none is negative
        count = _span(shape, strides)
    if count * kind.itemsize != len(buffer):
        size = count * kind.itemsize
        raise WireError("malformed tensor", f"{len(buffer)} bytes, {dtype}{shape} has {size}")
    if count == 0:
        return torch.empty(shape, dtype=kind, device="cpu", requires_grad=wanted)
    flat = torch.frombuffer(writable(buffer), dtype=torch.uint8)
    if flat.data_ptr() % min(kind.itemsize, 8):
        flat = flat.clone()
    flat = flat.view(kind)
    tensor = flat.reshape(shape) if strides is None else flat.as_strided(shape, strides)
    return tensor.requires_grad_() if wanted else tensor


def _elements(shape: object) -> int:
    if type(shape) is not list or len(shape) > _MAX_DIMENSIONS:
        raise WireError("malformed tensor", "no shape")
    count = 1
    for size in shape:
        if type(size) is not int or not 0 <= size < 2**48:
            raise WireError("malformed tensor", f"a shape cannot have {size!r}")
        count *= size
    return count


# numpy


def _describe_array(array: Any, _reading: TensorEncodingState) -> Described | None:
    numpy = sys.modules["numpy"]
    descr = _describe_dtype(array.dtype)
    if descr is None:
        return None
    fortran = array.flags.fnc  # in Fortran's order, and not in C's
    # `ravel` copies only what has gaps, or another order.
    raw = array.ravel("F" if fortran else "C").view(numpy.uint8).data if array.nbytes else b""
    return ARRAY, [descr, list(array.shape), fortran], raw


def _describe_dtype(dtype: Any) -> Any:
    """Plain data from which `_restore_dtype` makes the same dtype, or None if there is none."""
    if dtype.kind in _RAW_KINDS and dtype.metadata is None:
        return dtype.str if dtype.isbuiltin or dtype.kind in "SUmM" or not dtype.isnative else None
    if dtype.hasobject or dtype.names is None:
        return None
    numpy = sys.modules["numpy"]
    descr = _lists(numpy.lib.format.dtype_to_descr(dtype))
    return descr if _restore_dtype(descr) == dtype else None


def _lists(value: Any) -> Any:
    return [_lists(part) for part in value] if isinstance(value, list | tuple) else value


def _restore_dtype(descr: Any) -> Any:
    numpy = _module("numpy")
    if type(descr) is str:
        return numpy.dtype(_dtype_text(descr))
    return numpy.lib.format.descr_to_dtype([_field(field) for field in descr])


def _dtype_text(text: Any) -> str:
    if type(text) is not str or not _DTYPE.fullmatch(text):
        raise WireError("malformed tensor", f"no such dtype: {text!r:.60}")
    return text


def _field(field: Any) -> tuple[Any, ...]:
    """(name or (title, name), dtype[, shape]), as numpy wants it: tuples where msgpack has lists."""
    name, kind, *shape = field
    name = tuple(name) if type(name) is list else name
    kind = [_field(part) for part in kind] if type(kind) is list else _dtype_text(kind)
    return (name, kind, *(tuple(part) for part in shape))


def _restore_array(descr: Any, shape: list[int], fortran: bool, *, buffer: Buffer) -> Any:
    numpy = _module("numpy")
    dtype = _restore_dtype(descr)
    if dtype.hasobject:
        raise WireError("malformed tensor", "an array of objects cannot be raw")
    size = _elements(shape) * dtype.itemsize
    if size != len(buffer):
        raise WireError("malformed tensor", f"{len(buffer)} bytes, {dtype}{shape} has {size}")
    if size == 0:
        return numpy.empty(shape, dtype, order="F" if fortran else "C")
    array = numpy.frombuffer(writable(buffer), dtype)
    if not array.flags.aligned:
        array = array.copy()
    return array.reshape(shape[::-1]).T if fortran else array.reshape(shape)


def _describe_scalar(scalar: Any, _reading: TensorEncodingState) -> Described | None:
    dtype = scalar.dtype
    if dtype.kind not in _SCALAR_KINDS or type(scalar) is not dtype.type or not dtype.isnative:
        return None
    return SCALAR, [dtype.str], scalar.tobytes()


def _restore_scalar(descr: str, *, buffer: Buffer) -> Any:
    numpy = _module("numpy")
    dtype = numpy.dtype(_dtype_text(descr))
    if dtype.kind not in _SCALAR_KINDS or dtype.itemsize != len(buffer):
        raise WireError("malformed tensor", f"{len(buffer)} bytes for a {descr}")
    return numpy.frombuffer(bytes(buffer), dtype)[0]
