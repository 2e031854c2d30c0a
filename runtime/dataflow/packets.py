"""Packs the items that travel between operators, and hashes their keys.

An item is copied when it is sent, even within one process, so that both environments behave alike.
"""

from __future__ import annotations

import io
import pickle
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

from runtime.base.hashing import stable_hash
from runtime.base.pickles import pickle_by_public_name
from runtime.errors import MisuseError
from runtime.wire import codec

STRATEGIES = ("round_robin", "hash", "broadcast")
PICKLE_PROTOCOL = 5

_IMMUTABLE_TYPES = frozenset({int, float, bool, str, type(None)})
_CODEC_SUFFIX = b"+"
"""The last byte of a value that the codec has packed. A plain pickle ends with a dot."""


@pickle_by_public_name
class Packet(NamedTuple):
    """An item with its routing information.

    `partition_strategy` is "hash" (by the key), "broadcast", or by default "round_robin".
    """

    payload: Any
    input_index: int = 0
    partition_key: Any = None
    partition_strategy: str | None = None


@pickle_by_public_name
class StopSignal(NamedTuple):
    """Marks the end of a stream. A source may return an instance or the class.

    Between operators, a `StopSignal` says that the replica `name` has finished sending to an input.
    """

    name: str = ""
    input_index: int = 0


class _BuiltinsPickler(pickle.Pickler):
    """Pickles builtin types only, several times as fast as the codec that takes all others."""

    def reducer_override(self, value: Any) -> Any:
        raise NotImplementedError


def pack(value: Any) -> Any:
    """Return a copy of `value` as a scalar or bytes. Raises `MisuseError` if it cannot be sent."""
    if type(value) in _IMMUTABLE_TYPES:
        return value
    stream = io.BytesIO()
    try:
        _BuiltinsPickler(stream, PICKLE_PROTOCOL).dump(value)
        return stream.getvalue()
    except NotImplementedError:
        pass  # The value holds another type, such as a tensor.
    body, buffers = codec.encode(value, what="the item")
    encoded = (bytes(body), list(map(bytearray, buffers)))
    return pickle.dumps(encoded, PICKLE_PROTOCOL) + _CODEC_SUFFIX


def unpack(packed: Any) -> Any:
    """Return the value that `pack` was given."""
    if type(packed) is not bytes:
        return packed
    value = pickle.loads(packed)
    if packed.endswith(_CODEC_SUFFIX):
        return codec.decode(*value)
    return value


def normalize_key(key: Any) -> Any:
    """Replace each scalar tensor in `key` by its number, since a dict tells equal tensors apart."""
    if type(key) is tuple:
        return tuple(map(normalize_key, key))
    # The check for `__len__` leaves out numpy's scalars, which already compare like numbers.
    if getattr(key, "ndim", None) == 0 and hasattr(key, "__len__"):
        return key.item()
    return key


def hash_key(key: Any) -> int:
    """Return a hash that is the same in every process, and for equal keys such as 0 and 0.0."""
    if isinstance(key, Enum):
        return hash_key(key.value)
    if isinstance(key, str | bytes) or key is None:
        return stable_hash(key or "")
    if isinstance(key, int | float | Decimal):
        if key % 1 == 0:
            return stable_hash(int(key))
        return stable_hash(repr(float(key)))
    if isinstance(key, tuple):
        return stable_hash(str(list(map(hash_key, key))))
    if isinstance(key, datetime) and key.tzinfo:
        key = key.astimezone(UTC)
    if isinstance(key, date | UUID):
        return stable_hash(str(key))
    if getattr(key, "ndim", None) == 0:
        return hash_key(key.item())
    raise MisuseError(
        "a key is text, bytes, a number, a date, a UUID, None, or a tuple of these, "
        f"not {type(key).__name__}"
    )
