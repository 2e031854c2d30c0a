"""Pack a part of an answer that grows with the job, and that many processes get.

The master packs such a part once. Each further answer then costs it a copy of a few bytes for each
worker that is named, and only a process that needs the content unpacks it.

The parts are the job's layout, the news of exits, and the senders of weights. Their bytes still
grow with ranks times ranks, by about 3 for an exit and 50 for a new sender. Workers that poll for
news get the same steps from version to version, so each step is built once. Packed parts are
derived from the state, so no voter gets them.
"""

from __future__ import annotations

import zlib

import msgpack

from runtime.base.messages import decode, encode

_UNICODE_ERRORS = "surrogatepass"
"""The cause of a death may name a file whose name is not UTF-8."""


def pack(value: object) -> bytes:
    """Encode and compress plain data or payloads."""
    return zlib.compress(pack_uncompressed(value))


def unpack[T](packed: bytes, expected: type[T]) -> T:
    """Return the value that `pack` was given."""
    return unpack_uncompressed(zlib.decompress(packed), expected)


def pack_uncompressed(value: object) -> bytes:
    """Encode one of so many values that compressing each would hold up the master."""
    packed: bytes = msgpack.packb(encode(value), unicode_errors=_UNICODE_ERRORS)
    return packed


def unpack_uncompressed[T](packed: bytes, expected: type[T]) -> T:
    """Return the value that `pack_uncompressed` was given."""
    data = msgpack.unpackb(packed, strict_map_key=False, unicode_errors=_UNICODE_ERRORS)
    return decode(data, expected)
