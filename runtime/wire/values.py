"""Encodes one Python value as a msgpack body and raw buffers, in the form of `value_format`."""

from __future__ import annotations

import copyreg
import io
import pickle as pickling
from collections.abc import Sequence
from typing import Any

import msgspec

from runtime.base.imports import get_imported
from runtime.errors import MisuseError
from runtime.wire import plain_pickle, reducers, tensors, unsendable
from runtime.wire.array_count import COUNT_AFTER_BUFFERS, TooManyArrays, check_array_count
from runtime.wire.carried import CarriedFutures, thread_state
from runtime.wire.frames import Buffer, new_tuple
from runtime.wire.gpu_copies import GpuMode
from runtime.wire.unsendable import format_class_name as format_class_name
from runtime.wire.value_format import (
    EXT_PICKLE,
    EXT_PLAIN_PICKLE,
    INLINE_TENSOR_BYTES,
    LARGE_BYTES,
    PICKLE_PROTOCOL,
    USER_CODE_ERRORS,
    Encoded,
)

PICKLER: type[pickling.Pickler] = pickling.Pickler
"""The class that pickles values. `plan.by_value` replaces it in processes that send code."""

_SCALAR_TYPES = frozenset({type(None), bool, int, float, str})
"""The types that msgpack carries as they are, but for huge ints and strs with surrogates."""
_MAX_SMALL_PARTS = 48
"""Checking more parts than this for msgpack takes longer than setting up a pickler."""
_GPU_MODES = {
    True: {False: GpuMode.COPY, True: GpuMode.LEAVE},
    False: {False: GpuMode.QUEUE, True: GpuMode.QUEUE},
}
"""The `GpuMode` that `encode` uses, indexed first by `wait_for_gpu` and then by `for_staging`."""

# Pack with msgspec's function, which keeps no buffer between calls. A shared `msgpack.Packer`
# could mix the bytes of two threads, or those of a finalizer.
_pack = msgspec.msgpack.encode
_PACK_ERRORS = (OverflowError, UnicodeEncodeError, msgspec.EncodeError)
"""What `_pack` raises for a huge int, a str with a surrogate, and a str of 4 GiB or more."""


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
    if type(value) in _SCALAR_TYPES or _is_small(value):
        try:
            return new_tuple(Encoded, (_pack(value), []))
        except _PACK_ERRORS:
            pass  # msgpack has met an int or a str that it cannot carry.

    gpu_mode = _GPU_MODES[wait_for_gpu][for_staging]
    try:
        data, buffers = plain_pickle.dump(value, gpu_mode)
        return new_tuple(Encoded, (_pack_extension(EXT_PLAIN_PICKLE, data), buffers))
    except plain_pickle.NotPlain as error:
        if not pickle:
            raise unsendable.make_needs_pickle_error(value, error.args[0], what) from None
    except (TooManyArrays, MisuseError) as error:  # The latter is for a tensor without memory.
        raise unsendable.make_unpicklable_error(value, error, what, encode_as_pickle) from None
    except (RecursionError, ValueError) as error:
        if not pickle:
            name = unsendable.name_part(what)
            raise MisuseError(f"{name} cannot be sent without pickle: nested too deeply") from error
    return _pickle_or_explain(value, what, gpu_mode, carries_futures)


def encode_scalar_arguments(args: Sequence[Any]) -> Encoded | None:
    """Encode `[args, None]` quickly if all are scalars, as in most calls. Otherwise return None."""
    for value in args:
        kind = type(value)
        if kind not in _SCALAR_TYPES and (kind is not bytes or len(value) >= LARGE_BYTES):
            return None
    try:
        return new_tuple(Encoded, (_pack([list(args), None]), []))
    except _PACK_ERRORS:
        return None


# -- msgpack ----------------------------------------------------------------------------------


def _is_small(value: Any) -> bool:
    """Return whether `value` has only a few parts, and msgpack keeps their types and identity."""
    parts = [value]
    container_ids = []
    for part in parts:
        kind = type(part)
        if kind in _SCALAR_TYPES:
            continue
        if kind is list or kind is dict:
            if len(parts) + len(part) > _MAX_SMALL_PARTS or id(part) in container_ids:
                return False
            container_ids.append(id(part))
            parts += part
            if kind is dict:
                parts += part.values()
        elif kind is not bytes or len(part) >= LARGE_BYTES:
            return False
    return True


def _pack_extension(code: int, data: Buffer) -> bytes:
    return _pack(msgspec.msgpack.Ext(code, data))


# -- pickle -----------------------------------------------------------------------------------


def _pickle_or_explain(
    value: Any, what: unsendable.ValueName, gpu_mode: GpuMode, carries_futures: bool
) -> Encoded:
    """Encode `value` as a pickle. Raises a `MisuseError` that names the part which fails."""
    futures: dict[str, Any] = {}
    # Save and restore the futures that an outer `encode` has collected. Pickling runs user code,
    # which may call `encode` too.
    outer_futures = thread_state.collected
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
    _make_pickler(value, stream, buffers, tensors.TensorEncodingState(gpu_mode)).dump(value)
    data = stream.getbuffer()
    if len(data) < LARGE_BYTES:
        return Encoded(_pack_extension(EXT_PICKLE, bytes(data)), buffers)
    buffers.append(data)
    return Encoded(_pack_extension(EXT_PICKLE, b""), buffers)


def _make_pickler(
    value: Any, stream: io.BytesIO, buffers: list[Any], state: tensors.TensorEncodingState
) -> pickling.Pickler:
    """Return a pickler for `value` that appends large buffers to `buffers`, also of tensors."""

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
        if len(buffers) == COUNT_AFTER_BUFFERS:
            check_array_count(value)
        return False

    pickler = PICKLER(stream, protocol=PICKLE_PROTOCOL, buffer_callback=place_buffer)
    add_tensor_reducers(pickler, state)
    return pickler


def add_tensor_reducers(pickler: pickling.Pickler, state: tensors.TensorEncodingState) -> None:
    """Make `pickler` hand the bytes of tensors to its `buffer_callback`. torch would copy them."""
    if get_imported("torch") is None:
        return
    fallback: Any = getattr(pickler, "dispatch_table", copyreg.dispatch_table)
    table = reducers.DispatchTable(state, fallback)
    # Set the table through the base class's descriptor. If a subclass defines `dispatch_table`, a
    # plain assignment would not reach the C pickler.
    vars(pickling.Pickler)["dispatch_table"].__set__(pickler, table)
