"""Defines how a Python value travels: as a msgpack body with raw buffers, keeping every type.

msgpack alone carries None, bool, int, float, str, bytes, list and dict. The types that it would
refuse or silently change, such as tuples, sets, big ints and tensors, become extension types.
Tensors, arrays and large bytes lie in buffers beside the body, without being copied.

An extension value that occurs again is only referred to. So it travels once, and is one object at
the receiver too. Tuples and frozensets are copied instead: with references, a small body could
make a key whose hash takes for ever, or overflows the stack.

A single value of any other type makes the *whole* value a pickle (protocol 5, with buffers beside
it), so that objects which share a part still share it at the receiver. So does a list or dict that
occurs twice. With `pickle=False` nothing is pickled, and nothing is unpickled, not even for errors.

msgpack handles 1,024 nested lists, and pickle goes as deep as Python's recursion limit. The sender
refuses what is deeper. Tuples and sets have a lower limit: see `MAX_NESTED_EXTENSIONS`.
"""

from __future__ import annotations

from typing import NamedTuple

from runtime.wire.frames import Buffer

# The codes of the msgpack extension types.
EXT_PICKLE = 1  # The whole value as a pickle. If the data is empty, it is in the last buffer.
EXT_TUPLE = 2
EXT_SET = 3
EXT_FROZENSET = 4
EXT_BIG_INT = 5  # An int beyond 64 bits.
EXT_BYTEARRAY = 6
EXT_COMPLEX = 7
EXT_LARGE_BYTES = 8  # Bytes or a bytearray that lie in a buffer.
EXT_MEMORYVIEW = 9
EXT_SURROGATE_STR = 10  # A str with lone surrogates, which UTF-8 cannot encode.
EXT_TENSOR = 11  # A tensor, an array or a numpy scalar. See `tensors`.
EXT_REFERENCE = 12  # The number of an earlier extension value.

LARGE_BYTES = 64 * 1024
"""Bytes, bytearrays and pickles of at least this size lie in a buffer of their own."""
INLINE_TENSOR_BYTES = 2048
"""Smaller tensors lie in the body, since a buffer of their own costs more than the copy."""
MAX_NESTED_EXTENSIONS = 16
"""How deep tuples and sets may be nested in a body.

Each level is unpacked by a nested call of msgpack, which takes 41 KiB of the receiver's C stack.
Deeper values are pickled, since unpickling does not recurse. A receiver refuses a deeper body.
"""

USER_CODE_ERRORS = (Exception, SystemExit)
"""What pickling or unpickling may raise. A module that is imported meanwhile may call `exit`."""


class Encoded(NamedTuple):
    """The payload of an encoded value: a msgpack `body`, and the `buffers` that it refers to."""

    body: bytes
    buffers: list[Buffer]
