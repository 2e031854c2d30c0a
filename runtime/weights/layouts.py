"""Describe as data which parts of which tensors a rank holds, and which parts travel together."""

from __future__ import annotations

from runtime.base.geometry import Box
from runtime.base.messages import Payload


class TensorLayout(Payload, frozen=True):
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


class TensorPiece(Payload, frozen=True, array_like=True):
    """A box of a whole tensor that lies within one box of its source and one of its receiver."""

    name: str
    box: Box


class Bucket(Payload, frozen=True, array_like=True):
    """Pieces of one dtype that travel as one message, row by row and without padding."""

    dtype: str
    """The dtype in which the source holds the pieces."""
    size_bytes: int
    pieces: tuple[TensorPiece, ...]


Lane = list[Bucket | None]
"""What one source sends to one receiver. Bucket k travels in round k, and None skips a round."""
