"""Encodes one Python value as a msgpack body and raw buffers, in the form of `value_format`."""

from __future__ import annotations

import copyreg
import io
import pickle as pickling
from collections.abc import Callable, Sequence
from typing import Any

import msgpack

from runtime.base.imports import get_imported
from runtime.errors import MisuseError
from runtime.wire import reducers, tensors, unsendable
from runtime.wire.carried import CarriedFutures, thread_state
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuBytes, GpuCopy, GpuMode
from runtime.wire.unsendable import format_class_name as format_class_name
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
    INLINE_TENSOR_BYTES,
    LARGE_BYTES,
    MAX_NESTED_EXTENSIONS,
    USER_CODE_ERRORS,
    Encoded,
)

PICKLER: type[pickling.Pickler] = pickling.Pickler
"""The class that pickles values. `plan.by_value` replaces it in processes that send code."""

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str})
"""The types that msgpack carries as they are, but for huge ints and strs with surrogates."""
_ALWAYS_SAFE_TYPES = _SCALAR_TYPES - {int, str}
_MSGPACK_INT_RANGE = range(-(2**63), 2**64)
_IMMUTABLE_COLLECTION_CODES: dict[type, int] = {tuple: EXT_TUPLE, frozenset: EXT_FROZENSET}
_GPU_MODES = {
    True: {False: GpuMode.COPY, True: GpuMode.LEAVE},
    False: {False: GpuMode.QUEUE, True: GpuMode.QUEUE},
}
"""The `GpuMode` that `encode` uses, indexed first by `wait_for_gpu` and then by `for_staging`."""

# Threads can share this packer, because it runs no Python code while it packs.
_pack = msgpack.Packer(strict_types=True).pack


class _NeedsPickle(Exception):
    """The value has a part, `args[0]`, that only pickle can carry."""


class _RepeatedContainer(Exception):
    """A list or dict occurs twice in the value, and only pickle keeps it one object."""


def encode(
    value: Any,
    *,
    pickle: bool = True,
    what: unsendable.ValueName = "the value",
    wait_for_gpu: bool = True,
    for_staging: bool = False,
    carries_futures: bool = False,
) -> Encoded:
    """Encode `value`. Its buffers are not copied, so they must not change until they have left.

    With `for_staging`, or without `wait_for_gpu`, some buffers may still be on a GPU
    (`wire.gpu_copies`). Only `Endpoint.stage` can take those. The same holds for futures, which
    the value may contain only with `carries_futures` (`wire.carried`).

    Raises `MisuseError` for a part that cannot be pickled, or that needs pickle although `pickle`
    is off. The message names the part's type and its place in `what`.
    """
    gpu_mode = _GPU_MODES[wait_for_gpu][for_staging]
    try:
        try:
            if type(value) in _SCALAR_TYPES or (type(value) is bytes and len(value) < LARGE_BYTES):
                return tuple.__new__(Encoded, (_pack(value), []))
            return _encode_without_pickle(value, gpu_mode, copy_repeats=not pickle)
        except (OverflowError, UnicodeEncodeError):
            # msgpack has met an int or a str that it cannot carry. Look at each of them this time.
            return _encode_without_pickle(
                value, gpu_mode, copy_repeats=not pickle, check_scalars=True
            )
    except (_NeedsPickle, _RepeatedContainer, RecursionError, ValueError) as error:
        if pickle:
            return _pickle_or_explain(value, what, gpu_mode, carries_futures)
        if isinstance(error, _NeedsPickle):
            raise unsendable.make_needs_pickle_error(value, error.args[0], what) from None
        name = unsendable.name_part(what)
        raise MisuseError(f"{name} cannot be sent without pickle: nested too deeply") from error


def encode_scalar_arguments(args: Sequence[Any]) -> Encoded | None:
    """Encode `[args, None]` quickly if all are scalars, as in most calls. Otherwise return None."""
    for value in args:
        kind = type(value)
        if kind not in _SCALAR_TYPES and (kind is not bytes or len(value) >= LARGE_BYTES):
            return None
    try:
        return tuple.__new__(Encoded, (_pack([list(args), None]), []))
    except (OverflowError, UnicodeEncodeError):
        return None


# -- msgpack ----------------------------------------------------------------------------------


def _encode_without_pickle(
    value: Any, gpu_mode: GpuMode, *, copy_repeats: bool, check_scalars: bool = False
) -> Encoded:
    buffers: list[Buffer] = []
    encoder = _ValueEncoder(
        buffers, gpu_mode, copy_repeats=copy_repeats, check_scalars=check_scalars
    )
    return Encoded(_pack(encoder.convert(value)), buffers)


class _ValueEncoder:
    """Converts one value into what msgpack packs, and appends its raw bytes to `buffers`.

    With `copy_repeats`, a list or dict that occurs twice is encoded twice, and raises no
    `_RepeatedContainer`. With `check_scalars`, each int and str is checked, which is slower.
    """

    def __init__(
        self, buffers: list[Any], gpu_mode: GpuMode, *, copy_repeats: bool, check_scalars: bool
    ) -> None:
        self._gpu_mode = gpu_mode
        self._buffers = buffers
        self._copy_repeats = copy_repeats
        self._unchecked_types = _ALWAYS_SAFE_TYPES if check_scalars else _SCALAR_TYPES
        self._container_ids: set[int] = set()
        self._reference_numbers: dict[int, int] = {}
        """The number by which each extension value can be referred to, by its `id`."""
        self._tensor_state: tensors.TensorEncodingState | None = None
        """It is made for the first tensor, since most values have none."""
        self._depth = 0

    def convert(self, value: Any) -> Any:
        """Return `value` in a form that msgpack packs. A container is copied only if it must be."""
        kind = type(value)
        unchecked = self._unchecked_types
        if kind in unchecked:
            return value
        if kind is list:
            self._check_for_repeated_container(value)
            if unchecked.issuperset(map(type, value)):
                return value
            return [item if type(item) in unchecked else self.convert(item) for item in value]
        if kind is dict:
            self._check_for_repeated_container(value)
            has_scalar_keys = unchecked.issuperset(map(type, value))
            if has_scalar_keys and unchecked.issuperset(map(type, value.values())):
                return value
            converted = {self.convert(key): self.convert(item) for key, item in value.items()}
            if len(converted) != len(value):  # Some keys, such as two NaNs, are alike in msgpack.
                raise _NeedsPickle(value)
            return converted
        if kind is bytes and len(value) < LARGE_BYTES:
            return value
        if kind in _IMMUTABLE_COLLECTION_CODES:
            return self._convert_collection(_IMMUTABLE_COLLECTION_CODES[kind], value)

        # Any other value travels once, and is referred to by its number after that.
        number = self._reference_numbers.get(id(value))
        if number is not None:
            return msgpack.ExtType(EXT_REFERENCE, number.to_bytes(4, "little"))
        converter = _CONVERTERS_BY_TYPE.get(kind, _ValueEncoder._convert_tensor)
        converted = converter(self, value)
        if type(converted) is msgpack.ExtType:
            self._reference_numbers[id(value)] = len(self._reference_numbers)
        return converted

    def _check_for_repeated_container(self, container: object) -> None:
        if id(container) in self._container_ids and not self._copy_repeats:
            raise _RepeatedContainer
        self._container_ids.add(id(container))

    def _convert_collection(self, code: int, value: Any) -> Any:
        """Convert a tuple, set or frozenset into the extension type `code`."""
        if self._unchecked_types.issuperset(map(type, value)):
            return msgpack.ExtType(code, _pack(list(value)))
        if self._depth == MAX_NESTED_EXTENSIONS:
            raise RecursionError
        self._depth += 1
        data = _pack([self.convert(item) for item in value])
        self._depth -= 1
        return msgpack.ExtType(code, data)

    def _convert_tensor(self, value: Any) -> Any:
        """Convert a tensor, an array or a numpy scalar. Raises `_NeedsPickle` for anything else."""
        describe = tensors.find_describer(type(value))
        if describe is None:
            raise _NeedsPickle(value)
        if self._tensor_state is None:
            self._tensor_state = tensors.TensorEncodingState(self._gpu_mode)
        described = describe(value, self._tensor_state)
        if described is None:
            raise _NeedsPickle(value)
        kind, description, source = described

        # The bytes are those of an earlier tensor, or lie in the body, or lie in a buffer.
        location: list[int] | bytes | int
        if type(source) not in (memoryview, bytes, GpuCopy, GpuBytes):
            location = [self._reference_numbers[id(source)]]
        elif len(source) < INLINE_TENSOR_BYTES and type(source) is not GpuCopy:
            location = bytes(source)
        else:
            location = len(self._buffers)
            self._buffers.append(source)
        return msgpack.ExtType(EXT_TENSOR, _pack([kind, description, location]))

    def _convert_large_bytes(self, value: bytes | bytearray) -> Any:
        buffer_index = len(self._buffers)
        self._buffers.append(value)
        is_mutable = type(value) is bytearray
        return msgpack.ExtType(EXT_LARGE_BYTES, _pack([is_mutable, buffer_index]))

    def _convert_bytearray(self, value: bytearray) -> Any:
        if len(value) >= LARGE_BYTES:
            return self._convert_large_bytes(value)
        return msgpack.ExtType(EXT_BYTEARRAY, bytes(value))

    def _convert_memoryview(self, value: memoryview) -> Any:
        if not value.contiguous or value.nbytes == 0:
            raise _NeedsPickle(value)
        buffer_index = len(self._buffers)
        self._buffers.append(value.cast("B"))
        shape = list(value.shape or ())
        return msgpack.ExtType(EXT_MEMORYVIEW, _pack([value.format, shape, buffer_index]))

    def _convert_int(self, value: int) -> Any:
        if value in _MSGPACK_INT_RANGE:
            return value
        size = value.bit_length() // 8 + 1
        return msgpack.ExtType(EXT_BIG_INT, value.to_bytes(size, "little", signed=True))

    def _convert_str(self, value: str) -> Any:
        try:
            value.encode()
        except UnicodeEncodeError:
            return msgpack.ExtType(EXT_SURROGATE_STR, value.encode("utf-8", "surrogatepass"))
        return value

    def _convert_complex(self, value: complex) -> Any:
        return msgpack.ExtType(EXT_COMPLEX, _pack([value.real, value.imag]))


_CONVERTERS_BY_TYPE: dict[type, Callable[[_ValueEncoder, Any], Any]] = {
    set: lambda encoder, value: encoder._convert_collection(EXT_SET, value),
    bytes: _ValueEncoder._convert_large_bytes,
    bytearray: _ValueEncoder._convert_bytearray,
    memoryview: _ValueEncoder._convert_memoryview,
    int: _ValueEncoder._convert_int,
    str: _ValueEncoder._convert_str,
    complex: _ValueEncoder._convert_complex,
}


# -- pickle -----------------------------------------------------------------------------------


def _pickle_or_explain(
    value: Any, what: unsendable.ValueName, gpu_mode: GpuMode, carries_futures: bool
) -> Encoded:
    """Encode `value` as a pickle. Raises a `MisuseError` that names the part which fails."""
    futures: dict[str, Any] = {}
    outer_futures = thread_state.collected  # Pickling runs the user's code, which may encode too.
    try:
        thread_state.collected = futures if carries_futures else None
        payload = encode_as_pickle(value, gpu_mode)
    except USER_CODE_ERRORS as error:
        raise unsendable.make_unpicklable_error(value, error, what, encode_as_pickle) from error
    finally:
        thread_state.collected = outer_futures
    if futures:
        payload.buffers.append(CarriedFutures(futures))
    return payload


def encode_as_pickle(value: Any, gpu_mode: GpuMode = GpuMode.COPY) -> Encoded:
    """Encode `value` as a pickle, whatever its type. Raises whatever pickling it raises."""
    buffers: list[Buffer] = []
    stream = io.BytesIO()
    _make_pickler(stream, buffers, tensors.TensorEncodingState(gpu_mode)).dump(value)
    data = stream.getbuffer()
    if len(data) < LARGE_BYTES:
        return Encoded(_pack(msgpack.ExtType(EXT_PICKLE, bytes(data))), buffers)
    buffers.append(data)
    return Encoded(_pack(msgpack.ExtType(EXT_PICKLE, b"")), buffers)


def _make_pickler(
    stream: io.BytesIO, buffers: list[Any], state: tensors.TensorEncodingState
) -> pickling.Pickler:
    """Return a pickler that appends large buffers to `buffers`, those of torch's tensors too."""

    def place_buffer(buffer: pickling.PickleBuffer) -> bool:
        """Return True to leave `buffer` inside the pickle, or else append it to `buffers`."""
        if id(buffer) in state.gpu_placeholders:
            _, gpu_source = state.gpu_placeholders[id(buffer)]
            buffers.append(gpu_source)
            return False
        raw = buffer.raw()
        if raw.nbytes < INLINE_TENSOR_BYTES:
            return True
        buffers.append(raw)
        return False

    pickler = PICKLER(stream, protocol=5, buffer_callback=place_buffer)
    add_tensor_reducers(pickler, state)
    return pickler


def add_tensor_reducers(pickler: pickling.Pickler, state: tensors.TensorEncodingState) -> None:
    """Make `pickler` hand the bytes of tensors to its `buffer_callback`. torch would copy them."""
    if get_imported("torch") is None:
        return
    fallback: Any = getattr(pickler, "dispatch_table", copyreg.dispatch_table)
    table = reducers.DispatchTable(state, fallback)
    # Set it through the descriptor. A subclass's attribute would hide it from the C pickler.
    vars(pickling.Pickler)["dispatch_table"].__set__(pickler, table)
