"""Declare the requests that the shard leases take, and their answers."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

from runtime.base.messages import Payload
from runtime.base.wait_records import OpenWait
from runtime.control.state_machine import ControlRequest

# -- answers ------------------------------------------------------------------------------------

ClaimResult = Literal["known", "yours", "taken"]
"""What a process is to do after `ClaimDataset`.

"known" means that the dataset is registered already. After "yours" the caller scans the files and
sends `RegisterDataset`. After "taken" it sends `WaitForScan`, and then claims again.
"""


class DatasetDescription(Payload):
    """The current version of a registered dataset."""

    version: int
    epoch: int
    facts: str
    index: bytes | None
    """The compressed index. It is None if the caller has it already."""


class LeaseStatistics(Payload):
    """How far the readers of a dataset are in one epoch."""

    version: int
    epoch: int
    leased_shards: int
    acked_shards: int


class ShardLease(NamedTuple):
    """A shard that one process may read until it acknowledges or releases it."""

    epoch: int
    place: int
    """The shard's place in the order of the epoch."""
    consumed: int
    """How many of the shard's samples earlier readers have consumed."""
    generation: int


class _ShardLeasesRequest[AnswerT](ControlRequest[AnswerT]):
    """The base of all requests to the shard leases."""

    state_machine = "shard_leases"


# -- registering datasets and workers -----------------------------------------------------------


class ClaimDataset(_ShardLeasesRequest[ClaimResult], tag="claim"):
    """Ask for the turn to scan a dataset's files, so that only one process does."""

    dataset: str
    facts: str
    """A digest of the dataset's files and options."""
    rank: int = 0
    round: str | None = None
    """A key that is equal in all ranks for the same call in the program. It is None with only one
    rank.
    """


class RegisterDataset(_ShardLeasesRequest[None], tag="register"):
    """Register the result of the caller's scan of a dataset's files, and end its turn to scan."""

    dataset: str
    facts: str
    index: bytes | None = None
    """The compressed index. None means that the scan has failed."""
    shards: int = 0


class WaitForScan(_ShardLeasesRequest[None], tag="scanned"):
    """Wait until no process is scanning the files of a dataset."""

    read_only = True
    dataset: str

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for the scan, as one `on` the worker that reads the files."""
        return OpenWait("other", f"the scan of dataset {self.dataset!r}", on)


class BeginUnpacking(_ShardLeasesRequest[bool], tag="unpacking"):
    """Have the ranks of `role` that register a dataset wait for the caller, until `EndUnpacking`.

    The answer is whether the caller is late, since other ranks have registered `facts` and gone on.
    """

    dataset: str
    role: str
    facts: str


class EndUnpacking(_ShardLeasesRequest[None], tag="unpacked"):
    """Report that the caller has unpacked a dataset's files for its host, or has given up."""

    dataset: str
    role: str
    facts: str


class WaitForUnpacking(_ShardLeasesRequest[None], tag="all_unpacked"):
    """Wait until each rank of `role` that has begun to unpack a dataset's files has ended."""

    read_only = True
    dataset: str
    role: str

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait, as one `on` a worker that still unpacks."""
        return OpenWait("other", f"the unpacking of dataset {self.dataset!r}", on)


class SetWorkerWeight(_ShardLeasesRequest[None], tag="change"):
    """Add a worker, or change its weight in the division of shards. A weight of 0 removes it."""

    worker: str
    weight: int | float


class ListWeightChanges(_ShardLeasesRequest[list[tuple[str, int | float]]], tag="changes"):
    """Ask for the worker and the weight of each `SetWorkerWeight` so far, oldest first."""

    read_only = True


class DatasetRequest[AnswerT](_ShardLeasesRequest[AnswerT], kw_only=True):
    """The base of the requests about a registered dataset."""

    dataset: str
    version: int | None = None
    """The version that the caller reads. The request is refused if there is a newer one."""


class DescribeDataset(DatasetRequest[DatasetDescription], tag="describe"):
    """Wait until a scan of the dataset is over, and ask for its current version."""

    read_only = True
    has: str = ""
    """The digest (`facts`) of the index that the caller has already, so that it is not sent
    again.
    """


class AdvanceEpoch(DatasetRequest[int], tag="advance"):
    """Add one to the dataset's current epoch. The answer is the new epoch."""


class GetLeaseStatistics(DatasetRequest[LeaseStatistics], tag="statistics"):
    """Ask how far the readers are in an epoch. None means the current epoch."""

    read_only = True
    epoch: int | None = None


# -- leases, in dynamic mode --------------------------------------------------------------------


class LeaseShard(DatasetRequest[ShardLease | None], tag="lease"):
    """Lease the next free shard of an epoch. The answer is None if no shard is free."""

    epoch: int
    generation: int | None = None
    """The generation of the caller's last lease. It rises with each new version and each
    restore.
    """


class AckShard(DatasetRequest[bool], tag="ack"):
    """Report samples of a leased shard as consumed. The answer is whether all shards that were
    handed out in the epoch are finished.
    """

    epoch: int
    place: int
    generation: int
    consumed: int | None = None
    """How many of the shard's samples are consumed. None means all, which ends the lease."""


class ReleaseShard(DatasetRequest[None], tag="release"):
    """Give a leased shard back, so that another reader can finish it."""

    epoch: int
    place: int
    generation: int


class WaitForFreeShard(DatasetRequest[bool], tag="unleased"):
    """Ask whether a shard of an epoch is free. Wait while other readers may still give one back."""

    read_only = True
    epoch: int

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for a shard, as one `on` the workers that hold the last ones."""
        return OpenWait("other", f"the last shards of dataset {self.dataset!r}", on)


class GetLeaseSnapshot(DatasetRequest[list[list[Any]]], tag="snapshot"):
    """Ask what has been consumed, in the form of `RestoreLeases.snapshot`.

    The answer has only lists and numbers, since users store it in their checkpoints.
    """

    read_only = True


class RestoreLeases(DatasetRequest[None], tag="restore"):
    """Set a dataset back to a snapshot. This ends all its leases."""

    snapshot: list[tuple[int, int, list[tuple[int, int]]]]
    """For each epoch: its number, how many shards were handed out, and the unfinished ones.

    An unfinished shard is given by its place and by the number of its consumed samples.
    """


# -- committed positions, in ordered mode -------------------------------------------------------


class CommitPosition(DatasetRequest[None], tag="reach"):
    """Record the position up to which one of `world` ranks has consumed an epoch."""

    epoch: int
    rank: int
    world: int
    position: int


class GetCommittedPosition(DatasetRequest[int], tag="reached"):
    """Ask for the position that all ranks have committed in an epoch."""

    read_only = True
    epoch: int


class ClearPositions(DatasetRequest[None], tag="rewind"):
    """Forget the committed positions of all epochs."""


ShardLeasesRequest = (
    ClaimDataset
    | RegisterDataset
    | WaitForScan
    | BeginUnpacking
    | EndUnpacking
    | WaitForUnpacking
    | SetWorkerWeight
    | ListWeightChanges
    | DescribeDataset
    | AdvanceEpoch
    | GetLeaseStatistics
    | LeaseShard
    | AckShard
    | ReleaseShard
    | WaitForFreeShard
    | GetLeaseSnapshot
    | RestoreLeases
    | CommitPosition
    | GetCommittedPosition
    | ClearPositions
)
