"""Pack a part of an answer that grows with the job, and that many processes get.

The master packs such a part once. Each further answer then costs it a copy of a few bytes for each
worker that is named, and only a process that needs the content unpacks it.
"""

from __future__ import annotations

import zlib
from typing import TypeVar

import msgspec

T = TypeVar("T")


def pack(value: object) -> bytes:
    """Encode and compress plain data or payloads."""
    return zlib.compress(msgspec.msgpack.encode(value))


def unpack(packed: bytes, expected: type[T]) -> T:
    """Return the value that `pack` was given."""
    return msgspec.msgpack.decode(zlib.decompress(packed), type=expected)
