"""`DatasetRegistry`: makes datasets known to the control plane, and says which worker has which files or shards."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from runtime import config
from runtime.coordinator.links import Link, link_to
from runtime.datasets import sources
from runtime.datasets.formats import FORMATS
from runtime.datasets.index import Index, content_of, refuse_many
from runtime.datasets.order import shuffled
from runtime.datasets.ring import checked_weight
from runtime.datasets.shares import Changes, id_of, share_of
from runtime.errors import MisuseError, nearest
from runtime.given import as_json, whole

log = logging.getLogger(__name__)

_urls: dict[str, str | None] = {}
"""By dataset, where this process has last registered it."""
_said: dict[str, tuple[str, int]] = {}
"""By dataset, the facts that this process has last given, and how often they have changed."""


class ShardAssignment(NamedTuple):
    """A shard. Samples are numbered through all files of the dataset, and `end_sample` is the first of the next shard."""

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
class Registered:
    """One version of a dataset, at one control plane."""

    name: str
    link: Link
    version: int
    epoch: int
    index: Index

    def message(self, op: str, **values: Any) -> dict[str, Any]:
        return {"op": op, "dataset": self.name, "version": self.version, **values}

    def ask(self, op: str, **values: Any) -> Any:
        return self.link.ask("ledger", self.message(op, **values))


def look_up(dataset_id: str, registry: DatasetRegistry | None) -> Registered:
    return (registry or DatasetRegistry(_urls.get(dataset_id)))._look_up(dataset_id)


class DatasetRegistry:
    """The datasets of a standing coordinator, "tcp://host:port". Without a URL: those of `COORDINATOR_URL`, else of this
    job, else of this process alone. Making it connects nothing."""

    def __init__(self, coordinator_url: str | None = None) -> None:
        self._url, self._link = coordinator_url, link_to(coordinator_url)
        self._indexes: dict[str, tuple[str, Index]] = {}

    def register(
        self,
        dataset_id: str,
        path: str | os.PathLike[str] | Sequence[str | os.PathLike[str]],
        format: str,
        *,
        metadata: Mapping[str, Any] | None = None,
        total_samples: int | None = None,
        shard_size: int | None = None,
        shuffle: bool = False,
        seed: int | None = None,
        **options: Any,
    ) -> None:
        """Make files, folders or patterns, local or on S3, a dataset: "parquet", "csv", "jsonl", "tfrecord" or "text".

        Every rank may call it. One of them reads the files, unless `total_samples` is given, and a bad row is a
        `DatasetError`. The same facts again change nothing; others make a new version, but ranks that disagree are a
        `MisuseError`. `options`: `encoding`, `delimiter`, `columns`."""
        if dataset_id == "":
            log.warning(
                "a dataset is registered under an empty id: give it a name, such as 'train'"
            )
        format = _checked(format, options)
        size = (
            config.read_config().dataset.default_shard_size
            if shard_size is None
            else whole("shard_size", shard_size, 1)
        )
        total = 0 if total_samples is None else whole("total_samples", total_samples, 1)
        paths = [
            os.fspath(one) for one in ([path] if isinstance(path, str | os.PathLike) else path)
        ] or [""]
        files = sources.find(paths, format, needed=not total)
        index = Index(
            format=format,
            files=list(files) or paths,
            sizes=list(files.values()) or [1] * len(paths),
            content=content_of(files),
            options=options,
            metadata=as_json(metadata),
            shard_size=size,
            seed=whole("seed", seed or 0, 0) if shuffle else None,
            total=total,
        )
        refuse_many(index.shards)
        facts, found = hashlib.sha256(_json(index)).hexdigest(), dict[str, Any]()
        # Of the first two ranks one waits at least, so the others need not log a long wait, too.
        quiet = {} if self._link.rank < 2 else {"quiet": True}
        claim = {"dataset": dataset_id, "facts": facts, **self._round(dataset_id, facts)}
        while (turn := self._ask("claim", **claim)) == "taken":
            self._ask("scanned", dataset=dataset_id, **quiet)
        if turn == "yours":
            try:
                index = index if total else index.scanned()
                found = {"index": zlib.compress(_json(index)), "shards": index.shards}
            finally:
                self._ask("register", dataset=dataset_id, facts=facts, **found)
        _urls[dataset_id] = self._url

    def get_shard(self, dataset_id: str, worker_rank: int | str, epoch: int) -> list[str]:
        """The whole files of a worker, given by rank or id. Each file has one owner, and they are balanced by samples."""
        index, epoch = self._look_up(dataset_id).index, whole("epoch", epoch, 0)
        members = self._members(worker_rank, f"{dataset_id} {epoch}")
        order = shuffled(len(index.files), index.seed, epoch)
        return [
            index.files[number] for number in share_of(worker_rank, members, order, index.weights())
        ]

    def get_assignment(
        self, dataset_id: str, worker_rank: int | str, epoch: int
    ) -> list[ShardAssignment]:
        """The shards of a worker. Each has one owner, and shares differ by one shard at most."""
        index, epoch = self._look_up(dataset_id).index, whole("epoch", epoch, 0)
        members, size = self._members(worker_rank, f"{dataset_id} {epoch}"), index.shard_size
        return [
            ShardAssignment(n, index.paths(n), n * size, min(index.total, (n + 1) * size))
            for n in share_of(worker_rank, members, index.order(epoch).shards)
        ]

    def add_worker(self, worker_id: str, weight: float = 1) -> None:
        """Add a member of all datasets, or change a member's weight. Only its own shards move."""
        if not isinstance(worker_id, str):
            raise MisuseError(
                f"worker_id={worker_id!r}: give a name, such as 'worker-1'. A number is the rank of "
                "a member that is there already"
            )
        self._ask("change", worker=worker_id, weight=checked_weight(weight))

    def remove_worker(self, worker_id: int | str) -> None:
        """Give a member's shards to the others. Theirs stay."""
        self._ask("change", worker=id_of(worker_id, self._members(worker_id, "")), weight=0)

    def current_epoch(self, dataset_id: str) -> int:
        """Where new readers begin that name no epoch."""
        return self._look_up(dataset_id).epoch

    def advance_epoch(self, dataset_id: str) -> int:
        """Add one to that, with each call; gives the new epoch."""
        return int(self._ask("advance", dataset=dataset_id))

    def statistics(self, dataset_id: str, epoch: int | None = None) -> DatasetStatistics:
        """`version`, `total_samples`, `total_shards`, `files`, `metadata`; and `leased_shards`, `acked_shards` of `epoch`."""
        index = self._look_up(dataset_id).index
        return DatasetStatistics(
            total_samples=index.total, total_shards=index.shards, files=len(index.files), metadata=json.loads(index.metadata),
            **self._ask("statistics", dataset=dataset_id, epoch=epoch),
        )  # fmt: skip

    def _round(self, name: str, facts: str) -> dict[str, Any]:
        """By this the ledger tells ranks that disagree from ranks that go on to a new version."""
        before, changes = _said.get(name, (facts, 0))
        _said[name] = facts, changes + (before != facts)
        link = link_to(self._url)
        if link.world == 1:
            return {}
        return {"rank": link.rank, "round": f"{config.own_role()} {_said[name][1]}"}

    def _look_up(self, name: str) -> Registered:
        found = self._ask("describe", dataset=name, has=self._indexes.get(name, ("",))[0])
        if found["index"] is not None:
            index = Index(**json.loads(zlib.decompress(found["index"])))
            self._indexes[name] = found["facts"], index
        return Registered(
            name, self._link, found["version"], found["epoch"], self._indexes[name][1]
        )

    def _members(self, worker: int | str, epoch: str) -> Changes:
        changes = [(name, weight) for name, weight in self._ask("changes")]
        ranks, absent = self._link.members(worker, epoch, bool(changes))
        return (*((name, 1) for name in ranks), *changes, *((name, 0) for name in absent))

    def _ask(self, op: str, **values: Any) -> Any:
        # Meanwhile this process may have joined a job, or registered as a worker.
        self._link = link_to(self._url)
        return self._link.ask("ledger", {"op": op, **values})


def _json(index: Index) -> bytes:
    return json.dumps(vars(index), sort_keys=True).encode()


def _checked(given: str, options: Mapping[str, Any]) -> str:
    name = str(given).lower().strip(". ")
    name = {
        "txt": "text",
        "tsv": "csv",
        "json": "jsonl",
        "ndjson": "jsonl",
        "tfrecords": "tfrecord",
    }.get(name, name)
    if name not in FORMATS:
        raise MisuseError(
            f"format={given!r}{nearest(name, FORMATS)}: allowed are {', '.join(FORMATS)}"
        )
    for key, value in options.items():
        if key not in FORMATS[name].options:
            raise MisuseError(
                f"{key}: no option of {name}, which has {', '.join(FORMATS[name].options) or 'none'}"
            )
        if not isinstance(value, list | tuple if key == "columns" else str) or (
            key == "delimiter" and len(value) != 1
        ):
            raise MisuseError(
                f"{key}={value!r}: columns is a list of names, encoding a name, delimiter one character"
            )
    return name
