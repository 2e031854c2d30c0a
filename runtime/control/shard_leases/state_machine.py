"""Register datasets, lease their shards to readers, and record how far the readers are.

This state machine knows a shard only by its place in an epoch's order (`datasets/order.py`), and a
dataset's index only as bytes. Which files belong to which worker is not decided here. Each process
computes that from the job's members and the changes of their weights.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple, assert_never

from msgspec import field

from runtime.base.messages import Payload, decode, encode
from runtime.calls.discovery.directory import get_actor_name
from runtime.control.shard_leases import messages as requests
from runtime.control.shard_leases.messages import (
    ClaimResult,
    DatasetDescription,
    DatasetRequest,
    LeaseStatistics,
    ShardLease,
    ShardLeasesRequest,
)
from runtime.control.state_machine import CallId, Changed, Effect, Later, Reply, StateMachine
from runtime.errors import LeaseLost, MisuseError, join_names, suggest_name

_SHARD_LEASES_TOPIC = "shard_leases"
"""The one topic that wakes all waiting queries about datasets and their shards."""

_UnpackingRequest = requests.BeginUnpacking | requests.EndUnpacking | requests.WaitForUnpacking


class _OpenShard(Payload):
    """A shard that has been handed out and is not fully consumed."""

    consumed: int = 0
    """How many of the shard's samples are consumed."""
    holder: str = ""
    """The process that has the lease. It is empty if the shard has been given back."""


class _DatasetClaim(NamedTuple):
    """One rank's last request to scan a dataset, kept to check that all ranks see the same
    files.
    """

    process: str
    rank: int
    round: str
    facts: str


class _Unpacking(Payload):
    """The ranks of one role that have come to register a dataset, and to unpack its files."""

    members: list[str] = field(default_factory=list)
    """The processes that have come, and still live."""
    busy: list[str] = field(default_factory=list)
    """The members that the others wait for."""
    finished_facts: str = ""
    """The digest of the last registration after which the members have gone on."""


class _ShardWait(NamedTuple):
    """The wait for the last shards of an epoch, and the processes that hold them."""

    holders: set[str]
    later: Later


class _DatasetRecord(Payload):
    """One version of a dataset, and the progress of its readers."""

    facts: str
    """A digest of the dataset's files and options."""
    index: bytes
    shard_count: int
    version: int
    generation: int
    """A counter that rises with each new version and each restore, so that older leases are
    refused.
    """
    epoch: int = 0
    handed_out: dict[int, int] = field(default_factory=dict)
    """By epoch, how many shards have been handed out. Those that are not open are consumed."""
    open_shards: dict[int, dict[int, _OpenShard]] = field(default_factory=dict)
    """The shards that are handed out and not fully consumed, by epoch and place in the epoch's
    order.
    """
    positions: dict[int, dict[int, int]] = field(default_factory=dict)
    """In ordered mode, the committed positions by epoch and rank."""

    def has_free_shard(self, epoch: int) -> bool:
        """Return whether a shard of an epoch has never been leased, or has been given back."""
        if self.handed_out.get(epoch, 0) < self.shard_count:
            return True
        return any(not shard.holder for shard in self.open_shards[epoch].values())

    def find_leased_shard(
        self, request: requests.AckShard | requests.ReleaseShard, holder: str
    ) -> _OpenShard | None:
        """Return the shard that a request names, if `holder` still has its lease."""
        shard = self.open_shards.get(request.epoch, {}).get(request.place)
        if shard is None or shard.holder != holder or request.generation != self.generation:
            return None
        return shard

    def get_committed_position(self, epoch: int) -> int:
        """Return the position that all ranks have committed in an epoch."""
        return min(self.positions.get(epoch, {}).values(), default=0)


class _ShardLeasesState(Payload, omit_defaults=False):
    """The whole state of the shard leases."""

    datasets: dict[str, _DatasetRecord] = field(default_factory=dict)
    scanners: dict[str, str] = field(default_factory=dict)
    """For each dataset, the process that scans its files on behalf of all ranks."""
    claims: dict[str, _DatasetClaim] = field(default_factory=dict)
    """By dataset, the last claim of a rank that still lives."""
    unpackings: dict[str, _Unpacking] = field(default_factory=dict)
    """The keys come from `_name_unpacking`."""
    weight_changes: list[tuple[str, int | float]] = field(default_factory=list)


class ShardLeases(StateMachine):
    """The state machine that registers datasets and leases their shards to readers."""

    accepts = ShardLeasesRequest

    def __init__(self) -> None:
        self._state = _ShardLeasesState()
        self._shard_waits: dict[tuple[str, int], _ShardWait] = {}
        """By dataset and epoch, what all readers without a shard share until the next change."""

    # -- the interface of a state machine -----------------------------------------------------

    def handle(self, request: ShardLeasesRequest, call: CallId, now: float) -> list[Effect]:
        """Answer a request, and wake the queries whose wait it may have ended."""
        if not request.read_only:
            self._shard_waits = {}
        answer = self._answer_request(request, call.client)
        if isinstance(answer, Later):
            return [answer]

        frees_something = isinstance(
            request, requests.RegisterDataset | requests.ReleaseShard | requests.RestoreLeases
        )
        closes_last_shard = isinstance(request, requests.AckShard) and answer
        ends_unpacking = isinstance(request, requests.EndUnpacking) and not self._list_busy(request)
        if frees_something or closes_last_shard or ends_unpacking:
            return [Reply(call, answer), Changed(_SHARD_LEASES_TOPIC)]
        return [Reply(call, answer)]

    def handle_loss(self, peer: str, cause: str, now: float) -> list[Effect]:
        """End the claims, scans, unpacking and leases of a process that is gone."""
        self._shard_waits = {}
        state = self._state
        state.claims = {
            name: claim for name, claim in state.claims.items() if claim.process != peer
        }
        scanned = [name for name, scanner in state.scanners.items() if scanner == peer]
        for name in scanned:
            del state.scanners[name]
        leased = [shard for shard in self._iter_open_shards() if shard.holder == peer]
        for shard in leased:
            shard.holder = ""
        was_unpacking = self._remove_from_unpackings(peer)
        return [Changed(_SHARD_LEASES_TOPIC)] if scanned or leased or was_unpacking else []

    def dump(self) -> dict[str, Any]:
        """Return the whole state as plain data."""
        state: dict[str, Any] = encode(self._state)
        return state

    def load(self, state: dict[str, Any]) -> None:
        """Replace the datasets and leases by those that `dump` has returned."""
        self._state = decode(state, _ShardLeasesState)
        self._shard_waits = {}

    # -- dispatching --------------------------------------------------------------------------

    def _answer_request(self, request: ShardLeasesRequest, client: str) -> object:
        """Pass a request to the function that applies it, and return the answer or `Later`."""
        match request:
            case requests.LeaseShard():
                return _lease_shard(self._get_dataset(request), request, client)
            case requests.AckShard():
                return _record_consumed_samples(self._get_dataset(request), request, client)
            case requests.ReleaseShard():
                shard = self._get_dataset(request).find_leased_shard(request, client)
                if shard is not None:
                    shard.holder = ""
            case requests.WaitForFreeShard():
                return self._wait_for_free_shard(request, client)
            case requests.GetLeaseSnapshot():
                return _take_lease_snapshot(self._get_dataset(request))
            case requests.RestoreLeases():
                _restore_lease_snapshot(self._get_dataset(request), request)
            case requests.GetLeaseStatistics():
                return _compute_lease_statistics(self._get_dataset(request), request.epoch)

            case requests.CommitPosition():
                _commit_read_position(self._get_dataset(request), request)
            case requests.GetCommittedPosition():
                return self._get_dataset(request).get_committed_position(request.epoch)
            case requests.ClearPositions():
                self._get_dataset(request).positions = {}

            case requests.ClaimDataset():
                return self._claim_dataset_scan(request, client)
            case requests.RegisterDataset():
                self._register_dataset(request)
            case requests.WaitForScan():
                return self._wait_for_scan(request.dataset)
            case requests.BeginUnpacking():
                return self._begin_unpacking(request, client)
            case requests.EndUnpacking():
                self._end_unpacking(request, client)
            case requests.WaitForUnpacking():
                return self._wait_for_unpacking(request)
            case requests.DescribeDataset():
                return self._wait_for_scan(request.dataset) or self._describe_dataset(request)
            case requests.AdvanceEpoch():
                dataset = self._get_dataset(request)
                dataset.epoch += 1
                return dataset.epoch
            case requests.SetWorkerWeight():
                self._set_worker_weight(request.worker, request.weight)
            case requests.ListWeightChanges():
                return self._state.weight_changes
            case _:
                assert_never(request)
        return None

    def _get_dataset(self, request: DatasetRequest[Any]) -> _DatasetRecord:
        """Return the dataset that a request names. Raise `MisuseError` if that version is gone."""
        name = request.dataset
        datasets = self._state.datasets
        if name not in datasets:
            raise MisuseError(
                f"no dataset {name!r} is registered{suggest_name(name, datasets)}; "
                f"call register() first. The registered ones are: {join_names(list(datasets))}"
            )
        if request.version not in (None, datasets[name].version):
            raise MisuseError(
                f"dataset {name!r} was registered anew, with other files or options, "
                "since this reader was made"
            )
        return datasets[name]

    def _wait_for_free_shard(self, request: requests.WaitForFreeShard, client: str) -> Later | bool:
        """Return whether a shard is free. Wait while other processes may still give one back."""
        dataset = self._get_dataset(request)
        key = (request.dataset, request.epoch)
        if key not in self._shard_waits:
            if dataset.has_free_shard(request.epoch):
                return True
            self._shard_waits[key] = _describe_shard_wait(dataset, request)
        holders, later = self._shard_waits[key]
        # Do not wait if no shard is leased, or if the caller holds a lease itself. The other
        # holders may be waiting for the caller, which would be a deadlock.
        if not holders or client in holders:
            return False
        return later

    def _iter_open_shards(self) -> Iterator[_OpenShard]:
        for dataset in self._state.datasets.values():
            for shards in dataset.open_shards.values():
                yield from shards.values()

    # -- registering datasets and workers -----------------------------------------------------

    def _claim_dataset_scan(self, request: requests.ClaimDataset, client: str) -> ClaimResult:
        """Give the caller the turn to scan a dataset, unless it is known or being scanned."""
        name = request.dataset
        if request.round is not None:
            self._record_dataset_claim(
                name, _DatasetClaim(client, request.rank, request.round, request.facts)
            )
        dataset = self._state.datasets.get(name)
        if dataset is not None and dataset.facts == request.facts:
            return "known"
        scanner = self._state.scanners.setdefault(name, client)
        return "yours" if scanner == client else "taken"

    def _record_dataset_claim(self, name: str, claim: _DatasetClaim) -> None:
        """Remember a rank's claim. Raise `MisuseError` if another rank of its round disagrees.

        A version for each of them would let them take slices of different orders.
        """
        last = self._state.claims.get(name, claim)
        if last.rank != claim.rank and last.round == claim.round and last.facts != claim.facts:
            raise MisuseError(
                f"ranks {last.rank} and {claim.rank} register dataset {name!r} with different "
                "files or options. All must give the same, also the same seed: the dataset "
                "divides the samples among them"
            )
        self._state.claims[name] = claim

    def _register_dataset(self, request: requests.RegisterDataset) -> None:
        """End the scan of a dataset, and make a new version of it if its files or options have
        changed.
        """
        name = request.dataset
        self._state.scanners.pop(name, None)
        previous = self._state.datasets.get(name)
        if request.index is None or (previous is not None and previous.facts == request.facts):
            return
        dataset = _DatasetRecord(
            request.facts, request.index, request.shards, version=1, generation=0
        )
        if previous is not None:
            dataset.version = previous.version + 1
            dataset.generation = previous.generation + 1
        self._state.datasets[name] = dataset

    def _wait_for_scan(self, name: str) -> Later | None:
        scanner = self._state.scanners.get(name)
        if not scanner:
            return None
        worker = get_actor_name(scanner)
        why = f"{worker} reads the files of dataset {name!r}"
        return Later(
            _SHARD_LEASES_TOPIC, why, requests.WaitForScan(name).describe_wait(on=(worker,))
        )

    def _describe_dataset(self, request: requests.DescribeDataset) -> DatasetDescription:
        dataset = self._get_dataset(request)
        index = None if request.has == dataset.facts else dataset.index
        return DatasetDescription(dataset.version, dataset.epoch, dataset.facts, index)

    def _set_worker_weight(self, worker: str, weight: int | float) -> None:
        """Record a worker's new weight. Several ranks may report the same change."""
        current_weights = dict(self._state.weight_changes)
        if current_weights.get(worker) != weight:
            self._state.weight_changes.append((worker, weight))

    # -- waiting for the hosts that unpack a dataset's files ----------------------------------

    def _begin_unpacking(self, request: requests.BeginUnpacking, client: str) -> bool:
        """Count the caller as busy, and return whether other ranks have gone on without it."""
        unpacking = self._state.unpackings.setdefault(_name_unpacking(request), _Unpacking())
        if client not in unpacking.members:
            unpacking.members.append(client)
        if client not in unpacking.busy:
            unpacking.busy.append(client)
        return unpacking.finished_facts == request.facts

    def _end_unpacking(self, request: requests.EndUnpacking, client: str) -> None:
        if client not in self._list_busy(request):
            return
        unpacking = self._state.unpackings[_name_unpacking(request)]
        unpacking.busy.remove(client)
        if not unpacking.busy:
            unpacking.finished_facts = request.facts

    def _wait_for_unpacking(self, request: requests.WaitForUnpacking) -> Later | None:
        busy = self._list_busy(request)
        if not busy:
            return None
        # Name only one busy worker. If each waiting rank named all of them, the master's work would
        # be quadratic in the number of ranks.
        worker = get_actor_name(busy[0])
        why = f"{worker} unpacks the files of dataset {request.dataset!r}"
        return Later(_SHARD_LEASES_TOPIC, why, request.describe_wait(on=(worker,)))

    def _list_busy(self, request: _UnpackingRequest) -> list[str]:
        unpacking = self._state.unpackings.get(_name_unpacking(request))
        return unpacking.busy if unpacking else []

    def _remove_from_unpackings(self, peer: str) -> bool:
        """Forget a process that is gone, and return whether others may be waiting for it."""
        was_busy = False
        for name, unpacking in list(self._state.unpackings.items()):
            if peer in unpacking.busy:
                unpacking.busy.remove(peer)
                was_busy = True
            if peer in unpacking.members:
                unpacking.members.remove(peer)
            # Forget which ranks were unpacking the dataset's files once all of them are gone.
            # Otherwise, after a restart of all ranks, the new ones would be told that the others
            # have gone on without them.
            if not unpacking.members:
                del self._state.unpackings[name]
        return was_busy


def _name_unpacking(request: _UnpackingRequest) -> str:
    return f"{request.role} {request.dataset}"


# -- leases, in dynamic mode --------------------------------------------------------------------


def _lease_shard(
    dataset: _DatasetRecord, request: requests.LeaseShard, client: str
) -> ShardLease | None:
    """Lease a shard that was given back, or else the next new one. Return None if none is free."""
    epoch = request.epoch
    if request.generation not in (None, dataset.generation):
        # Another process has rewound the dataset, so an earlier epoch may have free shards again.
        # Lease those first.
        earlier_epochs = range(min(dataset.handed_out, default=0), epoch)
        epoch = next(filter(dataset.has_free_shard, earlier_epochs), epoch)

    open_shards = dataset.open_shards.setdefault(epoch, {})
    handed_out = dataset.handed_out.get(epoch, 0)
    returned_places = (place for place, shard in open_shards.items() if not shard.holder)
    place = next(returned_places, handed_out)
    if place == dataset.shard_count:
        return None

    dataset.handed_out[epoch] = max(handed_out, place + 1)
    shard = open_shards.setdefault(place, _OpenShard())
    shard.holder = client
    return ShardLease(epoch, place, shard.consumed, dataset.generation)


def _record_consumed_samples(
    dataset: _DatasetRecord, request: requests.AckShard, client: str
) -> bool:
    """Record consumed samples of a shard. Return whether its epoch has no open shard any more."""
    shard = dataset.find_leased_shard(request, client)
    if shard is None:
        raise LeaseLost(
            f"dataset {request.dataset!r} was reset or restored after this shard was leased, so "
            "the shard will be leased again"
        )
    open_shards = dataset.open_shards[request.epoch]
    if request.consumed is None:
        del open_shards[request.place]
    else:
        shard.consumed = request.consumed
    return not open_shards


def _describe_shard_wait(dataset: _DatasetRecord, request: requests.WaitForFreeShard) -> _ShardWait:
    holders = {shard.holder for shard in dataset.open_shards.get(request.epoch, {}).values()}
    workers = sorted(map(get_actor_name, holders))
    why = f"the last shards of {request.dataset!r} are leased to {join_names(workers, 5)}"
    later = Later(_SHARD_LEASES_TOPIC, why, request.describe_wait(on=tuple(workers)))
    return _ShardWait(holders, later)


def _compute_lease_statistics(dataset: _DatasetRecord, epoch: int | None) -> LeaseStatistics:
    if epoch is None:
        epoch = dataset.epoch
    open_shards = dataset.open_shards.get(epoch, {})
    leased_count = sum(bool(shard.holder) for shard in open_shards.values())
    acked_count = dataset.handed_out.get(epoch, 0) - len(open_shards)
    return LeaseStatistics(dataset.version, epoch, leased_count, acked_count)


def _take_lease_snapshot(dataset: _DatasetRecord) -> list[list[Any]]:
    """Return what has been consumed, in the form of `RestoreLeases.snapshot`."""
    snapshot = []
    for epoch, handed_out in dataset.handed_out.items():
        unfinished = [
            [place, shard.consumed] for place, shard in dataset.open_shards[epoch].items()
        ]
        snapshot.append([epoch, handed_out, unfinished])
    return snapshot


def _restore_lease_snapshot(dataset: _DatasetRecord, request: requests.RestoreLeases) -> None:
    dataset.generation += 1
    dataset.handed_out = {}
    dataset.open_shards = {}
    for epoch, handed_out, unfinished in request.snapshot:
        dataset.handed_out[epoch] = handed_out
        dataset.open_shards[epoch] = {place: _OpenShard(consumed) for place, consumed in unfinished}


# -- committed positions, in ordered mode -------------------------------------------------------


def _commit_read_position(dataset: _DatasetRecord, request: requests.CommitPosition) -> None:
    epoch = request.epoch
    if len(dataset.positions.get(epoch, ())) != request.world:
        # The number of ranks has changed. Start each new rank at the position that all old ranks
        # have committed.
        start = dataset.get_committed_position(epoch)
        dataset.positions[epoch] = dict.fromkeys(range(request.world), start)
    dataset.positions[epoch][request.rank] = request.position
