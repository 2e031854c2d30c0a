"""Defines how a Python value travels: as a msgpack body with raw buffers, keeping every type.

A value takes the first of three forms that can carry all of it, so its parts stay shared:

1. A small value of None, bool, int, float, str, bytes, list and dict is plain msgpack.
2. Other plain data is a pickle that names no code but ours (`plain_pickle`).
3. Anything else is an ordinary pickle. With `pickle=False` this form is neither written nor
   opened, not even for errors.

Tensors and arrays lie in buffers beside the body, without being copied, and so do the large bytes
of plain data. The sender refuses a value that is nested more deeply than pickle allows.
"""

from __future__ import annotations

from typing import NamedTuple

from runtime.wire.frames import Buffer

# The codes of the msgpack extension types.
EXT_PICKLE = 1  # The whole value as a pickle. If the data is empty, it is in the last buffer.
EXT_PLAIN_PICKLE = 13  # The whole value as `plain_pickle.dump` returns it.

PICKLE_PROTOCOL = 5
LARGE_BYTES = 64 * 1024
"""Bytes, bytearrays and pickles of at least this size lie in a buffer of their own."""
INLINE_TENSOR_BYTES = 2048
"""Smaller tensors lie in the body, since a buffer of their own costs more than the copy."""

USER_CODE_ERRORS = (Exception, SystemExit)
"""What pickling or unpickling may raise. A module that is imported meanwhile may call `exit`."""


class Encoded(NamedTuple):
    """The payload of an encoded value: a msgpack `body`, and the `buffers` that it refers to."""

    body: bytes
    buffers: list[Buffer]
