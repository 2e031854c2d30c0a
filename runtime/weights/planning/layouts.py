"""Describe as data which parts of which tensors a rank holds.

Nothing is kept or done for each sender and tensor. An offer is an inventory of names, which ranks
share and a receiver fetches once and caches by its digest, and the boxes of a few kinds of tensors.
A sender's copy stacks the tensors of a kind, so one copy packs a run. The receiver joins small
pieces in a buffer, and then writes each tensor once. Samples travel only where their digests
differ.

Models in which all shapes differ lose this gain, and so do ranks that list their names differently.
"""

from __future__ import annotations

from collections import Counter
from hashlib import sha256
from typing import NamedTuple

import msgspec

from runtime.base.messages import Payload
from runtime.base.tensors.geometry import Box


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


class TensorKind(Payload, frozen=True, array_like=True):  # type: ignore[misc]
    """Describes `count` tensors of a rank that differ only in their names and values."""

    shape: tuple[int, ...]
    dtype: str
    item_bytes: int
    boxes: tuple[Box, ...]
    count: int


class InventoryEntry(Payload, frozen=True, array_like=True, gc=False):  # type: ignore[misc]
    """Says that a tensor is number `row` of its kind. Tied names have the same row."""

    kind: int
    row: int
    tied_to: str = ""
    is_buffer: bool = False


Inventory = dict[str, InventoryEntry]
"""The tensors of a rank by name. It has no boxes, so ranks that shard one model have the same."""


class StackedLayout(NamedTuple):
    """A layout as its long part, which many ranks share, and the short one that is their own."""

    inventory: Inventory
    kinds: list[TensorKind]


class EncodedLayout(Payload):
    """A `StackedLayout` as it travels. It may have only the digest of its inventory."""

    kinds: list[TensorKind]
    inventory_digest: str
    inventory: bytes = b""


def stack_layout(layout: RankLayout) -> StackedLayout:
    """Sort the tensors of a layout into kinds, which are numbered as they first appear."""
    inventory: Inventory = {}
    kind_by_fields: dict[tuple[tuple[int, ...], str, int, tuple[Box, ...]], int] = {}
    counts = Counter[int]()
    for tensor in layout:
        if tensor.tied_to:
            owner = inventory[tensor.tied_to]
            kind, row = owner.kind, owner.row
        else:
            fields = (tensor.shape, tensor.dtype, tensor.item_bytes, tensor.boxes)
            kind = kind_by_fields.setdefault(fields, len(kind_by_fields))
            row = counts[kind]
            counts[kind] += 1
        inventory[tensor.name] = InventoryEntry(kind, row, tensor.tied_to, tensor.is_buffer)
    kinds = [TensorKind(*fields, counts[kind]) for fields, kind in kind_by_fields.items()]
    return StackedLayout(inventory, kinds)


def encode_layout(layout: RankLayout) -> bytes:
    """Convert a layout to the bytes that travel."""
    inventory, kinds = stack_layout(layout)
    data = msgspec.msgpack.encode(inventory)
    return msgspec.msgpack.encode(EncodedLayout(kinds, _digest_bytes(data), data))


def drop_inventory(data: bytes) -> bytes:
    """Shorten the result of `encode_layout` for a receiver that may know its inventory."""
    return msgspec.msgpack.encode(msgspec.structs.replace(decode_layout(data), inventory=b""))


def decode_layout(data: bytes) -> EncodedLayout:
    """Convert the result of `encode_layout` back, but for its inventory."""
    return msgspec.msgpack.decode(data, type=EncodedLayout)


def decode_inventory(data: bytes) -> Inventory:
    return msgspec.msgpack.decode(data, type=Inventory)


def digest_layout(layout: RankLayout) -> str:
    """Compute a short text that is equal only for equal layouts."""
    return _digest_bytes(msgspec.msgpack.encode(layout))


def _digest_bytes(data: bytes) -> str:
    return sha256(data).hexdigest()[:32]
