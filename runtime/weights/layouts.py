"""Describe as data which parts of which tensors a rank holds, and which parts travel together."""

from __future__ import annotations

from hashlib import sha256

import msgspec

from runtime.base.geometry import Box
from runtime.base.messages import Payload


class TensorLayout(Payload, frozen=True):  # type: ignore[misc]
    """The boxes that one rank holds of one tensor. A rank with an empty shard has none."""

    name: str
    shape: tuple[int, ...]
    """The shape of the whole tensor."""
    dtype: str
    """The name that torch gives the type, such as "bfloat16"."""
    item_bytes: int
    boxes: tuple[Box, ...]
    tied_to: str = ""
    """The earlier name that has the same memory, as `lm_head.weight` often has."""
    is_buffer: bool = False
    """True for a module's buffer, whose values may differ between data-parallel ranks."""


RankLayout = list[TensorLayout]
"""All tensors of one rank. A source offers its layout, and a receiver wants its own."""


class TensorPiece(Payload, frozen=True, array_like=True):  # type: ignore[misc]
    """A box of a whole tensor that lies within one box of its source and one of its receiver."""

    name: str
    box: Box


class Bucket(Payload, frozen=True, array_like=True):  # type: ignore[misc]
    """Pieces of one dtype that travel as one message, row by row and without padding."""

    dtype: str
    """The dtype in which the source holds the pieces."""
    size_bytes: int
    pieces: tuple[TensorPiece, ...]


EMPTY_BUCKET = Bucket("uint8", 0, ())
"""Travels as a single byte, and shows a source with later buckets that its receiver advances."""

Lane = list[Bucket | None]
"""What one source sends to one receiver. Bucket k travels in round k, and None skips a round."""

ROUNDS_UNDER_WAY = 2
"""How many rounds are open at a time. One is on the wire while another is packed or unpacked."""


def encode_layout(layout: RankLayout) -> bytes:
    """Convert a layout to the bytes that travel."""
    return msgspec.msgpack.encode(layout)


def decode_layout(data: bytes) -> RankLayout:
    """Convert the result of `encode_layout` back."""
    return msgspec.msgpack.decode(data, type=RankLayout)


def digest_layout(layout: RankLayout) -> str:
    """Compute a short text that is equal only for equal layouts."""
    return sha256(encode_layout(layout)).hexdigest()[:32]


def encode_lane(lane: Lane) -> bytes:
    """Convert a lane to the bytes that travel."""
    return msgspec.msgpack.encode(lane)


def decode_lane(data: bytes) -> Lane:
    """Convert the result of `encode_lane` back."""
    return msgspec.msgpack.decode(data, type=Lane)
