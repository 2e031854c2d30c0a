"""Provide `DatasetRegistry`, which registers files as a dataset and divides them among workers."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import sys
import zlib
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from runtime import config
from runtime.base.checks import check_int, encode_metadata
from runtime.coordinator.links import ControlLink, JobLink, get_link
from runtime.datasets import storage
from runtime.datasets.cache.parts import read_ends
from runtime.datasets.finding import DatasetFiles, find_files
from runtime.datasets.formats import check_options
from runtime.datasets.index import Index, check_shard_count, digest_content
from runtime.datasets.order import make_shuffled_order
from runtime.datasets.ring import check_weight
from runtime.datasets.shares import WeightChanges, compute_share, resolve_worker_id
from runtime.errors import MisuseError

log = logging.getLogger(__name__)

_MAX_COMPARED = 32
"""Every rank reads the ends of so many files of equal size. More would slow each start from S3."""
_urls_by_dataset: dict[str, str | None] = {}
"""By dataset, where this process has last registered it."""
_last_facts: dict[str, tuple[str, int]] = {}
"""By dataset, the facts that this process has last given, and how often they have changed."""
_reported: dict[str, tuple[str, list[str]]] = {}
"""By dataset, the facts and the warnings that this process has last reported."""


class ShardAssignment(NamedTuple):
    """A shard. Samples are numbered through all files, and `end_sample` is not included."""

    shard_id: int
    file_paths: list[str]
    start_sample: int
    end_sample: int


class DatasetStatistics(NamedTuple):
    """A dataset, and how far the readers in dynamic mode are in `epoch`."""

    version: int
    total_samples: int
    total_shards: int
    files: int
    metadata: dict[str, Any]
    epoch: int
    leased_shards: int
    acked_shards: int


@dataclass(frozen=True)
class RegisteredDataset:
    """One version of a dataset, at one control plane."""

    name: str
    link: ControlLink
    version: int
    epoch: int
    index: Index

    def message(self, op: str, **values: Any) -> dict[str, Any]:
        return {"op": op, "dataset": self.name, "version": self.version, **values}

    def ask(self, op: str, **values: Any) -> Any:
        return self.link.ask("shard_leases", self.message(op, **values))


def look_up(dataset_id: str, registry: DatasetRegistry | None) -> RegisteredDataset:
    """Return a dataset's current version; by default where this process has registered it."""
    registry = registry or DatasetRegistry(_urls_by_dataset.get(dataset_id))
    return registry._look_up(dataset_id)


class DatasetRegistry:
    """The datasets of a standing coordinator, "tcp://host:port".

    Without a URL: those of `COORDINATOR_URL`, else of this job, else of this process alone.
    Making it connects nothing.
    """

    def __init__(self, coordinator_url: str | None = None) -> None:
        self._url = coordinator_url
        self._link = get_link(coordinator_url)
        self._indexes: dict[str, tuple[str, Index]] = {}

    def register(
        self,
        dataset_id: str,
        path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
        format: str,
        *,
        split: str | Sequence[str] | None = None,
        metadata: Mapping[str, Any] | None = None,
        total_samples: int | None = None,
        shard_size: int | None = None,
        shuffle: bool = False,
        seed: int | None = None,
        **options: Any,
    ) -> None:
        """Make files, folders or patterns, local or on S3, a dataset, and say what was taken.

        The formats are "jsonl" (or "json"), "csv", "text", "parquet", "arrow" and "tfrecord".
        `split` chooses among the splits of a hub folder: a name, a list of names, or "all".
        `options`: `field`, `lines`, `orient`, `delimiter`, `quoting`, `columns`, `encoding` and
        `split_at_cr`.

        Every rank may call it. One of them reads the files, unless `total_samples` is given, and a
        bad row is a `DatasetError`. The same facts again change nothing; others make a new
        version, but ranks that disagree are a `MisuseError`."""
        format = check_options(format, options)
        if shard_size is None:
            shard_size = config.read_config().dataset.default_shard_size
        total = 0 if total_samples is None else check_int("total_samples", total_samples, 1)
        if isinstance(path, Mapping):
            raise MisuseError(
                f"path is a dict with the keys {list(path)}: register each split under an id of "
                "its own, with its files as the path"
            )
        given = [path] if isinstance(path, str | os.PathLike) else path
        paths = [os.fspath(one) for one in given] or [""]
        listed_files = find_files(paths, format, split, needed=not total)
        if dataset_id == "":
            listed_files.warnings.append("it is under an empty id: give it a name, such as 'train'")
        if seed is not None and not shuffle:
            listed_files.warnings.append(
                f"seed={seed!r} has no effect, and the samples come in the order of the files. "
                "Add shuffle=True, or leave the seed out"
            )
        index = Index(
            format=format,
            files=list(listed_files.files) or paths,
            sizes=list(listed_files.files.values()) or [1] * len(paths),
            content=digest_content(listed_files.files),
            options=options,
            metadata=encode_metadata(metadata),
            shard_size=check_int("shard_size", shard_size, 1),
            seed=check_int("seed", seed or 0, 0) if shuffle else None,
            total=total,
        )
        check_shard_count(index.shards)
        self._enter(dataset_id, index, listed_files)
        _urls_by_dataset[dataset_id] = self._url

    def _enter(self, name: str, index: Index, listed_files: DatasetFiles) -> None:
        """Enter a dataset in the ledger, unless another rank does, and report what was found."""
        facts = _digest_facts(index)
        is_our_turn = self._await_turn(name, facts)
        # A job has one ledger, and so one rank whose turn it is. Other ledgers outlive a job, or
        # belong to a single rank.
        reports = is_our_turn if isinstance(self._link, JobLink) else self._link.rank == 0
        reports = reports and _reported.get(name) != (facts, listed_files.warnings)
        entry: dict[str, Any] = {}
        try:
            if reports:
                # They come before the scan, since they may explain why it fails.
                for warning in listed_files.warnings:
                    log.warning("dataset %r: %s", name, warning)
            if is_our_turn:
                index = index if index.total else index.scan()
                entry = {"index": zlib.compress(_encode(index)), "shards": index.shards}
        finally:
            if is_our_turn:
                self._ask("register", dataset=name, facts=facts, **entry)
        if reports:
            _reported[name] = facts, listed_files.warnings
            samples = index.total or self._look_up(name).index.total
            announce(f"dataset {name!r}: {listed_files.summarize(samples)}")

    def _await_turn(self, name: str, facts: str) -> bool:
        """Wait while another process reads the files. Return whether this one has to read them."""
        # Of the first two ranks one waits at least, so the others need not log a long wait, too.
        quiet = {} if self._link.rank < 2 else {"quiet": True}
        claim = {"dataset": name, "facts": facts, **self._round(name, facts)}
        turn = self._ask("claim", **claim)
        while turn == "taken":
            self._ask("scanned", dataset=name, **quiet)
            turn = self._ask("claim", **claim)
        return bool(turn == "yours")

    def get_shard(self, dataset_id: str, worker_rank: int | str, epoch: int) -> list[str]:
        """Return the whole files of a worker, given by rank or id.

        Each file has one owner, and they are balanced by samples.
        """
        index = self._look_up(dataset_id).index
        epoch = check_int("epoch", epoch, 0)
        members = self._members(worker_rank, f"{dataset_id} {epoch}")
        order = make_shuffled_order(len(index.files), index.seed, epoch)
        numbers = compute_share(worker_rank, members, order, index.list_weights())
        return [index.files[number] for number in numbers]

    def get_assignment(
        self, dataset_id: str, worker_rank: int | str, epoch: int
    ) -> list[ShardAssignment]:
        """Return a worker's shards. Each has one owner, and shares differ by one shard at most."""
        index = self._look_up(dataset_id).index
        epoch = check_int("epoch", epoch, 0)
        members = self._members(worker_rank, f"{dataset_id} {epoch}")
        assignments = []
        for shard in compute_share(worker_rank, members, index.make_order(epoch).shards):
            samples = index.find_samples(shard)
            paths = index.list_paths(shard)
            assignments.append(ShardAssignment(shard, paths, samples.start, samples.stop))
        return assignments

    def add_worker(self, worker_id: str, weight: float = 1) -> None:
        """Add a member of all datasets, or change a member's weight. Only its own shards move."""
        if not isinstance(worker_id, str):
            raise MisuseError(
                f"worker_id={worker_id!r}: give a name, such as 'worker-1'. "
                "A number is the rank of a member that is there already"
            )
        self._ask("change", worker=worker_id, weight=check_weight(weight))

    def remove_worker(self, worker_id: int | str) -> None:
        """Give a member's shards to the others. Theirs stay."""
        self._ask(
            "change", worker=resolve_worker_id(worker_id, self._members(worker_id, "")), weight=0
        )

    def current_epoch(self, dataset_id: str) -> int:
        """Return the epoch in which new readers begin that name no epoch."""
        return self._look_up(dataset_id).epoch

    def advance_epoch(self, dataset_id: str) -> int:
        """Add one to the current epoch, with each call, and return the new one."""
        return int(self._ask("advance", dataset=dataset_id))

    def statistics(self, dataset_id: str, epoch: int | None = None) -> DatasetStatistics:
        """Return `version`, `total_samples`, `total_shards`, `files` and `metadata`, with the
        `leased_shards` and `acked_shards` of `epoch`."""
        index = self._look_up(dataset_id).index
        return DatasetStatistics(
            total_samples=index.total,
            total_shards=index.shards,
            files=len(index.files),
            metadata=json.loads(index.metadata),
            **self._ask("statistics", dataset=dataset_id, epoch=epoch),
        )

    def _round(self, name: str, facts: str) -> dict[str, Any]:
        """Return what tells ranks that disagree from ranks that go on to a new version."""
        before, changes = _last_facts.get(name, (facts, 0))
        _last_facts[name] = facts, changes + (before != facts)
        link = get_link(self._url)
        if link.world_size == 1:
            return {}
        return {"rank": link.rank, "round": f"{config.own_role()} {_last_facts[name][1]}"}

    def _look_up(self, name: str) -> RegisteredDataset:
        listed_files = self._ask("describe", dataset=name, has=self._indexes.get(name, ("",))[0])
        if listed_files["index"] is not None:
            index = Index(**json.loads(zlib.decompress(listed_files["index"])))
            self._indexes[name] = listed_files["facts"], index
        return RegisteredDataset(
            name, self._link, listed_files["version"], listed_files["epoch"], self._indexes[name][1]
        )

    def _members(self, worker: int | str, epoch: str) -> WeightChanges:
        changes = [(name, weight) for name, weight in self._ask("changes")]
        ranks, absent = self._link.list_members(worker, epoch, bool(changes))
        return (*((name, 1) for name in ranks), *changes, *((name, 0) for name in absent))

    def _ask(self, op: str, **values: Any) -> Any:
        # Meanwhile this process may have joined a job, or registered as a worker.
        self._link = get_link(self._url)
        return self._link.ask("shard_leases", {"op": op, **values})


def announce(line: str) -> None:
    """Show a line that is no warning wherever warnings are shown. `log.info` would be hidden."""
    if log.isEnabledFor(logging.WARNING) and sys.stderr is not None:
        sys.stderr.write(f"runtime: {line}\n")
        sys.stderr.flush()


def _digest_facts(index: Index) -> str:
    """Make the digest by which the ledger knows a dataset that has not been scanned yet."""
    digest = hashlib.sha256(_encode(index))
    if index.total:
        return digest.hexdigest()  # With `total_samples`, the files need not even exist.
    # A ledger may outlive a change of the files, and sizes do not show a swap of equal ones.
    files_of_size = Counter(index.sizes)
    files = zip(index.files, index.sizes, strict=True)
    alike = [(path, size) for path, size in files if files_of_size[size] > 1]
    for path, size in alike[:_MAX_COMPARED]:
        with storage.open_file(path, size) as file:
            digest.update(read_ends(file, size))
    return digest.hexdigest()


def _encode(index: Index) -> bytes:
    return json.dumps(vars(index), sort_keys=True).encode()
