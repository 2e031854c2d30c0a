"""Move the bytes of one attempt, round by round, from mapped copies and from a side group."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from typing import NamedTuple

from runtime.base.futures import SafeFuture
from runtime.base.tensor_names import name_dtype
from runtime.weights.checksums import checksum_piece
from runtime.weights.destinations import TransferDestination
from runtime.weights.layouts import ROUNDS_UNDER_WAY, Bucket, Lane, TensorPiece
from runtime.weights.packing import BucketBuffers, copy_values
from runtime.weights.shards import LocalTensors
from runtime.weights.side_group import SideGroup
from runtime.weights.update_waits import AttemptWaiter


class WrittenPiece(NamedTuple):
    """A piece as it lies in the receiver's memory."""

    piece: TensorPiece
    dtype: str
    checksum: int


class MappedLane(NamedTuple):
    """The buckets to copy from a source's own memory, `tensors`."""

    lane: Lane
    tensors: LocalTensors


class GroupLanes:
    """The buckets that reach this rank through a side group, as a lane for each source's peer."""

    def __init__(
        self,
        lane_by_peer: Mapping[str, Lane],
        group: SideGroup,
        buffers: BucketBuffers,
        destination: TransferDestination,
        waiter: AttemptWaiter,
    ) -> None:
        self._lane_by_peer = lane_by_peer
        self._group = group
        self._buffers = buffers
        self._destination = destination
        self._waiter = waiter
        self._posted_rounds: dict[int, SafeFuture[None]] = {}
        self._has_received = False

    def post_first_rounds(self) -> None:
        for number in range(ROUNDS_UNDER_WAY):
            self.post_round(number)

    def post_round(self, number: int) -> None:
        """Begin to receive the buckets of a round, if it has any."""
        receives = []
        for peer, bucket in self._find_buckets(number).items():
            tensors = self._destination.provide_tensors(number)
            slot = (peer, number % ROUNDS_UNDER_WAY)
            receives.append((peer, self._buffers.prepare(tensors, bucket, slot)))
        if receives:
            self._posted_rounds[number] = self._group.exchange([], receives)

    def finish_round(self, number: int) -> dict[str, Bucket]:
        """Wait for the buckets of a round, put their pieces in place, and return them by peer."""
        bucket_by_peer = self._find_buckets(number)
        if not bucket_by_peer:
            return {}
        # The first round also waits for the group to form.
        posted = self._posted_rounds.pop(number)
        self._waiter.wait_for_work(posted, bucket_by_peer.keys(), is_slow=not self._has_received)
        self._has_received = True

        tensors = self._destination.provide_tensors(number)
        for peer, bucket in bucket_by_peer.items():
            self._buffers.unpack(tensors, bucket, (peer, number % ROUNDS_UNDER_WAY))
        return bucket_by_peer

    def _find_buckets(self, number: int) -> dict[str, Bucket]:
        bucket_by_peer = {}
        for peer, lane in self._lane_by_peer.items():
            bucket = lane[number] if number < len(lane) else None
            if bucket is not None:
                bucket_by_peer[peer] = bucket
        return bucket_by_peer


class IncomingTransfer:
    """Writes all pieces of a plan into `destination`, on the calling thread.

    `note_progress` is called after each bucket, and may end the transfer by raising. With `verify`,
    `written_pieces` lists afterwards what each source has delivered, in the order of its lane.
    """

    def __init__(
        self, destination: TransferDestination, note_progress: Callable[[], None], *, verify: bool
    ) -> None:
        self.written_pieces = defaultdict[str, list[WrittenPiece]](list)
        self._destination = destination
        self._note_progress = note_progress
        self._verify = verify

    def run(
        self,
        round_count: int,
        mapped_lanes: Mapping[str, MappedLane],
        group_lanes: GroupLanes | None,
    ) -> None:
        """Receive all rounds. Mapped pieces are copied while the side group's are on the wire.

        The first rounds of `group_lanes` must have been posted.
        """
        self._destination.complete_rounds(0)
        for number in range(round_count):
            for peer, mapped in mapped_lanes.items():
                self._copy_mapped_bucket(peer, mapped, number)
            if group_lanes is not None:
                self._finish_group_round(group_lanes, number)
            self._destination.complete_rounds(number + 1)
            # This comes last, so that a loaded batch is freed before a new one is allocated.
            if group_lanes is not None:
                group_lanes.post_round(number + ROUNDS_UNDER_WAY)

    def _copy_mapped_bucket(self, peer: str, mapped: MappedLane, number: int) -> None:
        bucket = mapped.lane[number]
        if bucket is None:
            return
        tensors = self._destination.provide_tensors(number)
        for piece in bucket.pieces:
            copy_values(tensors.find_view(piece), mapped.tensors.find_view(piece))
        self._record_bucket(peer, bucket, number)

    def _finish_group_round(self, group_lanes: GroupLanes, number: int) -> None:
        for peer, bucket in group_lanes.finish_round(number).items():
            self._record_bucket(peer, bucket, number)

    def _record_bucket(self, peer: str, bucket: Bucket, number: int) -> None:
        """Count a bucket that has been written as progress, and take its checksums if asked to."""
        if self._verify:
            tensors = self._destination.provide_tensors(number)
            for piece in bucket.pieces:
                dtype = name_dtype(tensors.find_view(piece).dtype)
                checksum = checksum_piece(tensors, piece, dtype)
                self.written_pieces[peer].append(WrittenPiece(piece, dtype, checksum))
        self._note_progress()
