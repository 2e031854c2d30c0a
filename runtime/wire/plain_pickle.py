"""Pickles plain data, and unpickles it without running any code of the sender's choice.

Plain data consists of Python's built-in scalars and containers, memoryviews, tensors and arrays.
The C pickler walks it, so Python code runs only for the few types that have no opcode. Such a
pickle names nothing but the functions in `_REBUILDERS`.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable, Sequence
from types import FunctionType
from typing import Any

import msgspec

from runtime.base.imports import get_imported
from runtime.errors import WireError
from runtime.wire import tensors
from runtime.wire.array_count import COUNT_AFTER_BUFFERS, check_array_count
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuCopy, GpuMode
from runtime.wire.restricted_pickle import load_restricted
from runtime.wire.value_format import INLINE_TENSOR_BYTES, LARGE_BYTES, PICKLE_PROTOCOL

_PLACEHOLDER = pickle.PickleBuffer(bytearray(1))
"""It makes the pickler write the opcode that takes the next buffer.

A real buffer would not do, since it may still be on a GPU, or would arrive read-only.
"""
_PROTOCOL_HEADER = pickle.PROTO + bytes([PICKLE_PROTOCOL])
_FRAME_HEADER_BYTES = 9


class NotPlain(Exception):
    """The value has a part, `args[0]`, that is not plain data."""


class _Contents(msgspec.Struct, array_like=True):
    """A pickle of plain data, with what the receiver must know before it loads that."""

    pickled: bytes | int = b""
    """The pickle, or the index of the buffer that holds it."""
    libraries: list[str] = msgspec.field(default_factory=list)
    """The libraries that its tensors and arrays need."""
    bytes_indexes: list[int] = msgspec.field(default_factory=list)
    """The buffers that are `bytes` in the value."""
    bytearray_indexes: list[int] = msgspec.field(default_factory=list)
    """The buffers that are bytearrays in the value."""


_decode_contents = msgspec.msgpack.Decoder(_Contents).decode


# -- sending ----------------------------------------------------------------------------------


def dump(value: Any, gpu_mode: GpuMode) -> tuple[bytes, list[Buffer]]:
    """Return the data and the buffers from which `load` rebuilds `value`. Raises `NotPlain`."""
    output = _Output(_Contents(), io.BytesIO())
    pickler = _PlainPickler(output, PICKLE_PROTOCOL, buffer_callback=_check_placeholder)
    pickler.output = output
    pickler.tensor_state = tensors.TensorEncodingState(gpu_mode)
    pickler.whole_value = value
    pickler.dump(value)

    pickled = output.stream.getvalue()
    if len(pickled) < LARGE_BYTES:
        output.contents.pickled = pickled
    else:
        output.contents.pickled = len(output.buffers)
        output.buffers.append(pickled)
    return msgspec.msgpack.encode(output.contents), output.buffers


class _Output(msgspec.Struct):
    """The file of a pickler. It moves large bytes out of the pickle, so they are not copied.

    The pickler has no hook for bytes that would not also run for every other item. But it ends its
    frame before bytes of 64 KiB or more, writes their opcode, and then writes the object itself.
    """

    contents: _Contents
    stream: io.BytesIO
    buffers: list[Any] = msgspec.field(default_factory=list)
    announcement: bytes = b""
    """The last chunk, if it ends with the opcode of a large object that is written next."""

    def write(self, chunk: Any) -> None:
        if not self.announcement:
            self.stream.write(chunk)
            if not _is_one_frame(chunk):
                self.announcement = chunk
            return

        opcode = _make_bytes_opcode(chunk)
        is_bytes = self.announcement.endswith(opcode)
        self.announcement = b""
        if not is_bytes:
            # The chunk is a long `str`, which the pickler also writes separately. Leave it in the
            # pickle.
            self.stream.write(chunk)
            return
        self.stream.seek(-len(opcode), io.SEEK_END)
        self.stream.truncate()
        self.stream.write(pickle.NEXT_BUFFER)
        if type(chunk) is bytes:
            self.contents.bytes_indexes.append(len(self.buffers))
        else:
            self.contents.bytearray_indexes.append(len(self.buffers))
        self.buffers.append(chunk)


def _is_one_frame(chunk: bytes) -> bool:
    """Return whether a chunk of a pickle is a full frame, with no opcode behind it."""
    if len(chunk) < LARGE_BYTES:
        return False
    start = len(_PROTOCOL_HEADER) if chunk.startswith(_PROTOCOL_HEADER) else 0
    frame_bytes = len(chunk) - start - _FRAME_HEADER_BYTES
    return chunk.startswith(pickle.FRAME + frame_bytes.to_bytes(8, "little"), start)


def _make_bytes_opcode(data: bytes | bytearray) -> bytes:
    """Return the opcode and the length that stand before large bytes in a pickle."""
    size = len(data)
    if type(data) is bytearray:
        return pickle.BYTEARRAY8 + size.to_bytes(8, "little")
    if size < 2**32:
        return pickle.BINBYTES + size.to_bytes(4, "little")
    return pickle.BINBYTES8 + size.to_bytes(8, "little")


def _check_placeholder(buffer: pickle.PickleBuffer) -> None:
    if buffer is not _PLACEHOLDER:
        raise NotPlain(buffer)


class _PlainPickler(pickle.Pickler):
    """A pickler that raises `NotPlain` at the first part which is not plain data."""

    __slots__ = ("output", "tensor_state", "whole_value")

    output: _Output
    tensor_state: tensors.TensorEncodingState
    whole_value: Any

    def reducer_override(self, value: Any) -> Any:
        """Tell the pickler how to rebuild a value for which it has no opcode."""
        kind = type(value)
        if kind is FunctionType and value in _REBUILDERS.values():
            return NotImplemented
        if kind is complex:
            return _rebuild_complex, (value.real, value.imag)
        if kind is memoryview and value.c_contiguous and value.nbytes:
            self.output.buffers.append(value.cast("B"))
            return _rebuild_memoryview, (_PLACEHOLDER, value.format, value.shape)

        described = tensors.describe(value, self.tensor_state)
        if described is None:
            raise NotPlain(value)
        tensor_kind, description, source = described
        library = "torch" if tensor_kind == tensors.TENSOR else "numpy"
        libraries = self.output.contents.libraries
        if library not in libraries:
            libraries.append(library)

        if type(source) is kind:
            # `source` is not a buffer, but an earlier tensor that has the same memory.
            return tensors.restore, described
        if len(source) < INLINE_TENSOR_BYTES and type(source) is not GpuCopy:
            return tensors.restore, (tensor_kind, description, bytearray(source))
        self.output.buffers.append(source)
        if len(self.output.buffers) == COUNT_AFTER_BUFFERS:
            check_array_count(self.whole_value)
        return tensors.restore, (tensor_kind, description, _PLACEHOLDER)


# -- receiving --------------------------------------------------------------------------------


def load(data: bytes, buffers: Sequence[Buffer], *, is_trusted: bool, may_import: bool) -> Any:
    """Rebuild the value that `dump` was given. See `value_decoding.decode` for the errors.

    Unless the pickle `is_trusted`, it can call only the functions that rebuild plain data.
    """
    contents = _decode_contents(data)
    if not may_import:
        for library in contents.libraries:
            if get_imported(library) is None:
                raise WireError("needs import", library)

    buffers = list(buffers)
    for index in contents.bytes_indexes:
        buffers[index] = bytes(buffers[index])
    for index in contents.bytearray_indexes:
        if type(buffers[index]) is not bytearray:
            buffers[index] = bytearray(buffers[index])

    pickled = buffers[contents.pickled] if isinstance(contents.pickled, int) else contents.pickled
    if is_trusted:
        # Use `loads`, since an `Unpickler` reads from a file, which costs two more copies.
        return pickle.loads(pickled, buffers=buffers)
    # Copy the pickle, since the sender could change shared memory between the dry run of
    # `load_restricted` and the real load.
    return load_restricted(bytes(pickled), buffers, _REBUILDERS)


def _rebuild_complex(real: float, imaginary: float) -> complex:
    return complex(real, imaginary)


def _rebuild_memoryview(buffer: Buffer, item_format: Any, shape: tuple[int, ...]) -> Any:
    return memoryview(tensors.take_buffer(buffer)).cast("B").cast(item_format, shape)


_REBUILDERS: dict[tuple[str, str], Callable[..., Any]] = {
    (function.__module__, function.__name__): function
    for function in (tensors.restore, _rebuild_complex, _rebuild_memoryview)
}
