"""Tell a source which pieces it sends to one receiver in which rounds.

A lane does not list its buckets. It has one entry for all pieces with the same box in tensors of
one kind, so it stays short however many layers and experts a model has.
"""

from __future__ import annotations

import heapq
import itertools
import zlib
from collections.abc import Iterator, Sequence
from operator import itemgetter
from typing import NamedTuple

import msgspec
import numpy as np

from runtime.base.messages import Payload
from runtime.base.tensors.geometry import Box

ROUNDS_UNDER_WAY = 2
"""How many rounds are open at a time. One is on the wire while another is packed or unpacked."""

SMALL_PIECE_BYTES = 128 * 2**10
"""Up to this size, handling a piece by itself costs about as much as copying it once more."""


class PieceSeries(Payload, frozen=True, array_like=True):  # type: ignore[misc]
    """The same box of several tensors, all of which have one kind in their source."""

    kind: int
    box: Box
    pieces: bytes
    """The round and the row of each piece, from `encode_pieces`."""
    checksum_dtype: str
    """The dtype in which the receiver holds the pieces."""
    has_joint_checksums: bool
    """True if the pieces of a round have one checksum, and not one each."""


Lane = list[PieceSeries]
"""All that one source sends to one receiver. A bucket has its pieces in this order."""


class PieceRun(NamedTuple):
    """The pieces of a series that travel in one round, by the rows of their tensors."""

    series: PieceSeries
    rows: list[int]


Bucket = list[PieceRun]
"""The pieces that travel as one message, one after the other and without padding."""


def encode_lane(lane: Lane) -> bytes:
    """Convert a lane to the bytes that travel."""
    return msgspec.msgpack.encode(lane)


def encode_pieces(rounds: Sequence[int], rows: Sequence[int]) -> bytes:
    """Convert the round and the row of each piece to bytes. The rounds must be sorted."""
    # Store the differences, which repeat with the model's layers and so compress well.
    differences = np.diff([rounds, rows], prepend=0)
    return zlib.compress(differences.astype("<i4").tobytes())


def decode_buckets(encoded_lane: bytes) -> Iterator[tuple[int, Bucket]]:
    """Yield the buckets of a lane in their order, each with its round."""
    lane = msgspec.msgpack.decode(encoded_lane, type=Lane)
    # Within a round, `merge` keeps the order of the series.
    runs = heapq.merge(*map(_decode_runs, lane), key=itemgetter(0))
    for number, numbered_runs in itertools.groupby(runs, key=itemgetter(0)):
        yield number, [run for _, run in numbered_runs]


def follows_pause(number: int, previous_number: int | None) -> bool:
    """Return whether a source must wait for `ResumeLane` before it sends round `number`.

    `previous_number` is the round of the lane's last bucket, if there was one. A source that sent
    a bucket long before its receiver takes it would mistake that wait for a stall.
    """
    return number >= ROUNDS_UNDER_WAY and previous_number != number - 1


def _decode_runs(series: PieceSeries) -> Iterator[tuple[int, PieceRun]]:
    differences = np.frombuffer(zlib.decompress(series.pieces), "<i4").reshape(2, -1)
    rounds, rows = differences.cumsum(axis=1)
    starts = np.flatnonzero(differences[0, 1:]) + 1
    for start, end in itertools.pairwise([0, *starts.tolist(), len(rows)]):
        yield int(rounds[start]), PieceRun(series, rows[start:end].tolist())
