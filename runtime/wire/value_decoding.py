"""Rebuilds a Python value from its body and buffers, which have the form of `value_format`."""

from __future__ import annotations

import importlib
import io
import pickle as pickling
import sys
from collections.abc import Callable, Sequence
from typing import Any

import msgpack
import msgspec

from runtime.base.imports import get_imported
from runtime.errors import WireError
from runtime.wire import tensors
from runtime.wire.carried import CarriedFutures, thread_state
from runtime.wire.frames import Buffer
from runtime.wire.value_format import (
    EXT_BIG_INT,
    EXT_BYTEARRAY,
    EXT_COMPLEX,
    EXT_FROZENSET,
    EXT_LARGE_BYTES,
    EXT_MEMORYVIEW,
    EXT_PICKLE,
    EXT_REFERENCE,
    EXT_SET,
    EXT_SURROGATE_STR,
    EXT_TENSOR,
    EXT_TUPLE,
    MAX_NESTED_EXTENSIONS,
    USER_CODE_ERRORS,
)

_NEVER_REFERENCED_EXTENSION_CODES = (EXT_TUPLE, EXT_FROZENSET)
"""The msgpack extension types that an `EXT_REFERENCE` never points to, so they get no number."""


def decode(
    body: Buffer, buffers: Sequence[Buffer] = (), *, pickle: bool = True, may_import: bool = True
) -> Any:
    """Rebuild an encoded value, which owns `buffers` from now on.

    Raises only `WireError`, whose reason may be:

    - "pickle refused" if `pickle` is off and the value needs it.
    - "cannot rebuild" if a pickle names what does not exist here, or if its code raises.
    - "needs import" if `may_import` is off, and the value is a pickle or holds a tensor or array
      whose library is not imported yet. The same body can be decoded again after that.
    """
    hook = _ValueDecoder(buffers, pickle, may_import).decode_extension
    try:
        return msgpack.unpackb(body, ext_hook=hook, strict_map_key=False)
    except WireError:
        raise
    except (ValueError, TypeError, RecursionError, MemoryError, OverflowError) as error:
        raise WireError("malformed value", f"{type(error).__name__}: {error}"[:200]) from None


class _ValueDecoder(msgspec.Struct):
    """Decodes the extension types of one value, as msgpack meets them."""

    _buffers: Sequence[Buffer]
    _pickle: bool
    _may_import: bool
    _referable_values: list[Any] = msgspec.field(default_factory=list)
    """The extension values so far, by the number that a reference gives."""
    _depth: int = 0

    def decode_extension(self, code: int, data: bytes) -> Any:
        """Return the value of one extension type. This is msgpack's `ext_hook`."""
        if code == EXT_REFERENCE:
            return self._get_referenced_value(int.from_bytes(data, "little"))
        if code == EXT_PICKLE:
            return self._unpickle(data)
        reader = _READERS_BY_EXTENSION_CODE.get(code)
        if reader is None:
            raise WireError("malformed value", f"no such extension: {code}")
        value = reader(self, data)
        if code not in _NEVER_REFERENCED_EXTENSION_CODES:
            self._referable_values.append(value)
        return value

    def _unpack(self, data: Buffer) -> Any:
        # One more level is allowed for the fields of a value in the innermost collection.
        if self._depth > MAX_NESTED_EXTENSIONS + 1:
            raise WireError("malformed value", "nested too deeply")
        self._depth += 1
        value = msgpack.unpackb(data, ext_hook=self.decode_extension, strict_map_key=False)
        self._depth -= 1
        return value

    def _unpack_fields(self, data: bytes, count: int) -> list[Any]:
        fields = self._unpack(data)
        if type(fields) is not list or len(fields) != count:
            raise WireError("malformed value", f"an extension of {count} fields was expected")
        return fields

    def _unpack_items(self, data: bytes) -> list[Any]:
        items = self._unpack(data)
        if type(items) is not list:
            raise WireError("malformed value", "a sequence was expected")
        return items

    def _get_referenced_value(self, number: object) -> Any:
        if type(number) is not int or not 0 <= number < len(self._referable_values):
            raise WireError("malformed value", f"a reference to nothing: {number!r:.60}")
        return self._referable_values[number]

    def _get_buffer(self, index: object) -> Buffer:
        if type(index) is not int or not 0 <= index < len(self._buffers):
            raise WireError("malformed value", f"there is no buffer {index!r:.60}")
        return self._buffers[index]

    def _read_large_bytes(self, data: bytes) -> bytes | bytearray:
        is_mutable, buffer_index = self._unpack_fields(data, 2)
        buffer = self._get_buffer(buffer_index)
        if is_mutable:
            return buffer if type(buffer) is bytearray else bytearray(buffer)
        return buffer if type(buffer) is bytes else bytes(buffer)

    def _read_memoryview(self, data: bytes) -> memoryview:
        item_format, shape, buffer_index = self._unpack_fields(data, 3)
        return memoryview(self._get_buffer(buffer_index)).cast("B").cast(item_format, shape)

    def _read_tensor(self, data: bytes) -> Any:
        """Rebuild a tensor, an array or a numpy scalar."""
        kind, description, location = self._unpack_fields(data, 3)
        if not self._may_import:
            library = "torch" if kind == tensors.TENSOR else "numpy"
            if get_imported(library) is None:
                raise WireError("needs import", library)

        # The bytes are those of an earlier tensor, or lie in the body, or lie in a buffer.
        if type(location) is list:
            source = self._get_referenced_value(*location)
        elif type(location) is bytes:
            source = location
        else:
            source = self._get_buffer(location)
        return tensors.restore(kind, description, source)

    def _read_complex(self, data: bytes) -> complex:
        return complex(*self._unpack_fields(data, 2))

    def _unpickle(self, data: bytes) -> Any:
        """Rebuild a value that has travelled as a pickle, if that is allowed."""
        if not self._pickle:
            raise WireError("pickle refused", "the value needs pickle, and pickle is off here")
        if not self._may_import:
            raise WireError("needs import", "a pickle may name any module")
        buffers = list(self._buffers)
        if not buffers or type(buffers[-1]) is not CarriedFutures:
            return self._load_pickle(data, buffers)

        outer_futures = thread_state.arrived
        try:
            thread_state.arrived = buffers[-1].futures
            return self._load_pickle(data, buffers[:-1])
        finally:
            thread_state.arrived = outer_futures

    def _load_pickle(self, data: bytes, buffers: list[Buffer]) -> Any:
        pickled: Buffer = data
        if not data and buffers:
            pickled = buffers.pop()  # A large pickle is the last buffer.
        try:
            writable_buffers = [tensors.make_writable(buffer) for buffer in buffers]
            return _DeadlockFreeUnpickler(io.BytesIO(pickled), buffers=writable_buffers).load()
        except USER_CODE_ERRORS as error:
            text = f"{type(error).__name__}: {error}"
            raise WireError("cannot rebuild", text[:500]) from error


class _DeadlockFreeUnpickler(pickling.Unpickler):
    """An unpickler that avoids the deadlocks which importing on several threads can cause."""

    def find_class(self, module: str, name: str) -> Any:
        """Return the object `name` of `module`, and import only if it is not there yet."""
        # A module may make a call while it is imported, and wait for the answer. Importing it again
        # to decode that answer would wait for that very import.
        existing = getattr(sys.modules.get(module), name, None)
        if existing is not None:
            return existing
        if module not in sys.modules:
            # Two threads that begin with different modules of one package can deadlock.
            importlib.import_module(module.partition(".")[0])
        return super().find_class(module, name)


_READERS_BY_EXTENSION_CODE: dict[int, Callable[[_ValueDecoder, bytes], Any]] = {
    EXT_TUPLE: lambda decoder, data: tuple(decoder._unpack_items(data)),
    EXT_SET: lambda decoder, data: set(decoder._unpack_items(data)),
    EXT_FROZENSET: lambda decoder, data: frozenset(decoder._unpack_items(data)),
    EXT_BIG_INT: lambda _, data: int.from_bytes(data, "little", signed=True),
    EXT_BYTEARRAY: lambda _, data: bytearray(data),
    EXT_SURROGATE_STR: lambda _, data: data.decode("utf-8", "surrogatepass"),
    EXT_COMPLEX: _ValueDecoder._read_complex,
    EXT_LARGE_BYTES: _ValueDecoder._read_large_bytes,
    EXT_MEMORYVIEW: _ValueDecoder._read_memoryview,
    EXT_TENSOR: _ValueDecoder._read_tensor,
}
