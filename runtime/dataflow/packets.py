"""What travels between operators. A payload is copied when it is sent, in one process too, so both environments give the same."""

from __future__ import annotations

import io
import pickle
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple
from uuid import UUID

from runtime.datasets.ring import stable_hash
from runtime.errors import MisuseError
from runtime.wire import codec

STRATEGIES = ("round_robin", "hash", "broadcast")
_AS_THEY_ARE = frozenset({int, float, bool, str, type(None)})
_BY_CODEC = b"+"
"""Ends what the codec has packed; a plain pickle ends with a dot."""


class Packet(NamedTuple):
    """An item, the input at which it arrives, and how it is routed: "hash" of its key, "broadcast", or by turns."""

    payload: Any
    input_index: int = 0
    partition_key: Any = None
    partition_strategy: str | None = None


class StopSignal(NamedTuple):
    """A source returns it, or the class, at its end. Between operators: the replica `name` sends no more to that input."""

    name: str = ""
    input_index: int = 0


class _PlainOnly(pickle.Pickler):
    """Several times as fast as the codec of calls, which does all other types."""

    def reducer_override(self, value: Any) -> Any:
        raise NotImplementedError


def pack(value: Any) -> Any:
    """A copy in plain types. Raises `MisuseError` for what cannot be sent."""
    if type(value) in _AS_THEY_ARE:
        return value
    try:
        _PlainOnly(stream := io.BytesIO(), 5).dump(value)
        return stream.getvalue()
    except NotImplementedError:
        pass
    body, buffers = codec.encode(value, what="the item")
    return pickle.dumps((bytes(body), list(map(bytearray, buffers))), 5) + _BY_CODEC


def unpack(packed: Any) -> Any:
    if type(packed) is not bytes:
        return packed
    value = pickle.loads(packed)
    return codec.decode(*value) if packed.endswith(_BY_CODEC) else value


def plain_key(key: Any) -> Any:
    """With its number in the place of a tensor, which a dict would tell from an equal one."""
    if type(key) is tuple:
        return tuple(map(plain_key, key))
    return key.item() if getattr(key, "ndim", None) == 0 and hasattr(key, "__len__") else key


def key_hash(key: Any) -> int:
    """The same in every process, and for keys that are equal, as 0, 0.0 and False are."""
    if isinstance(key, Enum):
        return key_hash(key.value)
    if isinstance(key, str | bytes) or key is None:
        return stable_hash(key or "")
    if isinstance(key, int | float | Decimal):
        return stable_hash(int(key) if key % 1 == 0 else repr(float(key)))
    if isinstance(key, tuple):
        return stable_hash(str(list(map(key_hash, key))))
    if isinstance(key, datetime) and key.tzinfo:
        key = key.astimezone(UTC)
    if isinstance(key, date | UUID):
        return stable_hash(str(key))
    if getattr(key, "ndim", None) == 0:
        return key_hash(key.item())
    raise MisuseError(
        f"a key is text, bytes, a number, a date, a UUID, None, or a tuple of these, not {type(key).__name__}"
    )
