"""`VirtualCluster`: bundles on the job's hosts, each one GPU or one place for a process, and who has them."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple, Self

from runtime.cluster import session
from runtime.control.messages import listed
from runtime.errors import MisuseError, ResourceInsufficientError
from runtime.given import whole
from runtime.plan.hosts import parse_hosts

log = logging.getLogger(__name__)

Tied = tuple[int, list[int]]
"""A node of the cluster, and bundles there whose workers get the same data."""


class PlacementGroup(NamedTuple):
    """One node of a cluster. `gpu_ids`: of its bundles, as `CUDA_VISIBLE_DEVICES` names them; none on CPUs."""

    host: str
    bundle_count: int
    gpu_ids: tuple[str, ...]
    node_rank: int


class VirtualCluster:
    """So many bundles on each of some nodes. Nothing starts before it is needed, and `with` shuts it down.

    The nodes lie on `hosts`, else on those of the Slurm allocation or of the program's job, else on this machine. A bundle is
    a GPU if there are any, unless `use_gpus=False`. `gpu_ids` is "auto", a list, or a list for each node. With
    `enable_colocation` several groups share the bundles. `communication_backend` gives each group a process group.
    `monitor_memory` shows the workers' memory in `peer-runtime status`. `port_range` is (low, high) for `MASTER_PORT`, high
    excluded. `launch_options` go to `runtime.start`, if this is the program's first cluster."""

    def __init__(
        self,
        bundle_ct_per_node_list: Sequence[int],
        *,
        gpu_ids: str | Sequence[Any] = "auto",
        use_gpus: bool | None = None,
        enable_colocation: bool = False,
        max_colocated_worker_groups: int | None = None,
        communication_backend: str | None = None,
        monitor_memory: bool = False,
        name: str = "",
        hosts: str | Sequence[str] | None = None,
        port_range: tuple[int, int] | None = None,
        launch_options: Mapping[str, Any] | None = None,
    ) -> None:
        if not isinstance(bundle_ct_per_node_list, Sequence) or not any(bundle_ct_per_node_list):
            raise MisuseError(
                f"VirtualCluster({bundle_ct_per_node_list!r}): give the bundles of each node, as [8, 8]"
            )
        self._counts = [whole("a node's bundles", count, 0) for count in bundle_ct_per_node_list]
        self._wished, self._use_gpus = _by_node(gpu_ids, self._counts), use_gpus
        self._most = None if enable_colocation else 1
        """Groups on one bundle."""
        if max_colocated_worker_groups is not None:
            self._most = whole("max_colocated_worker_groups", max_colocated_worker_groups, 1)
        self.communication_backend = communication_backend and communication_backend.lower()
        if self.communication_backend not in (None, "nccl", "gloo"):
            raise MisuseError(
                f"communication_backend={communication_backend!r}: allowed are 'nccl', 'gloo' and None"
            )
        if port_range and not 0 < port_range[0] < port_range[-1] <= 65536:
            raise MisuseError(
                f"port_range={port_range!r}: write (low, high), of which high is excluded"
            )
        self.name = name or f"VirtualCluster({self._counts})"
        self.monitor_memory, self._ports = monitor_memory, port_range or (0, 1)
        self._hosts = hosts if hosts is None or isinstance(hosts, str) else ",".join(hosts)
        self._options = launch_options or {}
        self._placed: list[PlacementGroup] = []
        self._nodes: list[dict[str, Any]] = []
        """The job's."""
        self._groups: dict[Any, list[Tied]] = {}

    def world_size(self) -> int:
        """The number of bundles."""
        return sum(self._counts)

    def node_count(self) -> int:
        """Of nodes that have bundles. Only these count where a node is given by its number."""
        return sum(map(bool, self._counts))

    def get_placement_groups(self) -> list[PlacementGroup]:
        """Each node's `host`, `bundle_count` and `gpu_ids`. Raises `ResourceInsufficientError`."""
        with session.lock:
            if not self._placed:
                session.join(self._hosts, self._options)
                try:
                    self._placed = self._place(session.ask("status"))
                    session.clusters.append(self)
                finally:
                    session.end_if_unused()
            return list(self._placed)

    def get_master_address_and_port(self, node: int = 0) -> tuple[str, int]:
        """A new port each time. A host's last 256 stay reserved; a server can listen there with `SO_REUSEADDR`, as torch's does."""
        number = self.get_placement_groups()[node].node_rank
        host = self._nodes[number]
        port = session.ask_agent(session.agent_of(host), "reserve", *self._ports)
        return host["ip"] or "127.0.0.1", port

    def shutdown(self) -> bool:
        """End its groups and give its bundles back. The program's last cluster ends the job."""
        return self._end(None)

    def _end(self, error: BaseException | None) -> bool:
        ended = [group.shutdown(force=error is not None) for group in list(self._groups)]
        with session.lock:
            if self._placed:
                self._placed = []
                session.clusters.remove(self)
                session.end_if_unused(error)
        return all(ended)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._end(error)

    def _place(self, status: Mapping[str, Any]) -> list[PlacementGroup]:
        """Each node goes to a host that has its GPUs free: to the one with the fewest nodes of this cluster, then of others."""
        nodes = self._nodes = status["nodes"]
        usable = self._usable()
        on_gpus = (
            any(nodes[n]["devices"] for n in usable) if self._use_gpus is None else self._use_gpus
        )
        if not on_gpus and (self._wished or self.communication_backend == "nccl"):
            log.warning("%s has no GPUs: its workers use the CPU, and gloo", self.name)
        holders = {
            (m["node"], device): f"role {m['role']}"
            for m in status["members"]
            for device in m["devices"]
        }
        others = [(cluster.name, one) for cluster in session.clusters for one in cluster._placed]
        holders |= {(one.node_rank, device): name for name, one in others for device in one.gpu_ids}
        crowd = Counter(one.node_rank for _, one in others if not self._hosts)
        own, placed = Counter[int](), []
        for number, count in enumerate(self._counts):
            wished = self._wished and self._wished[number]
            for n in sorted(usable, key=lambda n: (own[n], crowd[n])):
                there = nodes[n]["devices"] if on_gpus else []
                if wished:
                    there = [there[i] for i in wished if i < len(there)]
                free = [device for device in there if (n, device) not in holders][:count]
                if len(free) == count or not on_gpus:
                    break
            else:
                has = listed(
                    [f"{nodes[n]['name']} has {len(nodes[n]['devices'])}" for n in usable], 8
                )
                held = "".join(
                    f"; {holder} holds {amount}"
                    for holder, amount in Counter(holders.values()).items()
                )
                raise ResourceInsufficientError(
                    f"no host has {wished or count} GPUs free for node {number} of {self.name}: {has}{held}"
                )
            own[n] += 1
            holders |= {(n, device): f"its node {number}" for device in free}
            if count:
                placed.append(PlacementGroup(nodes[n]["name"], count, tuple(free), n))
        return placed

    def _usable(self) -> list[int]:
        numbers = {
            node["name"]: n
            for n, node in enumerate(self._nodes)
            if node["state"] == "up" and not node["spare"]
        }
        if not self._hosts:
            return list(numbers.values())
        names = [host.name for host in parse_hosts(self._hosts, "hosts")]
        if unknown := [name for name in names if name not in numbers]:
            raise ResourceInsufficientError(
                f"{self.name}: the job has {listed(list(numbers), 8)}, not {listed(unknown, 8)}. Its hosts are those of the "
                "cluster that is used first, as far as they can be reached"
            )
        return [numbers[name] for name in names]

    def _take(
        self, group: Any, per_node: int | Sequence[int] | None, tied: Sequence[Tied] | None
    ) -> list[Tied]:
        """Give a group its bundles."""
        counts = list(filter(None, self._counts))
        wanted = _wanted(counts, per_node, tied)
        on_gpus, most = self.get_placement_groups()[0].gpu_ids, self._most or len(self._groups) + 1
        load = Counter(
            (node, bundle)
            for some in self._groups.values()
            for node, bundles in some
            for bundle in bundles
        )
        if tied is None:
            free = [
                sum(load[node, bundle] < most for bundle in range(count))
                for node, count in enumerate(counts)
            ]
            ranked = [
                sorted(range(count), key=lambda bundle: load[node, bundle])
                for node, count in enumerate(counts)
            ]
            tied = [
                (node, [b])
                for node, count in enumerate(wanted or (free if any(free) else counts))
                for b in sorted(ranked[node][:count])
            ]
        is_full = any(load[node, bundle] >= most for node, bundles in tied for bundle in bundles)
        if is_full and (on_gpus or most > 1):  # else the groups share CPUs
            advice = (
                "enable_colocation=True lets groups share them"
                if most == 1
                else f"max_colocated_worker_groups is {most}"
            )
            raise ResourceInsufficientError(
                f"{listed([other.name for other in self._groups])} has these bundles of {self.name}; {advice}"
            )
        self._groups[group] = [(int(node), list(map(int, bundles))) for node, bundles in tied]
        return self._groups[group]


def _wanted(
    counts: list[int], per_node: int | Sequence[int] | None, tied: Sequence[Tied] | None
) -> list[int]:
    """The workers of each node, if that is said. Raises `MisuseError` for what the cluster could never hold."""
    if tied is not None:
        try:
            pairs = [(node, bundle) for node, bundles in tied for bundle in bundles or [-1]]
        except (TypeError, ValueError):
            pairs = []
        there = {(node, bundle) for node, count in enumerate(counts) for bundle in range(count)}
        if per_node is not None or not 0 < len(pairs) == len(there.intersection(pairs)):
            raise MisuseError(
                f"bundle_indices_list={tied!r:.100}: write [(node, [bundle, ...]), ...], each bundle of {counts} once at most, and no workers_per_node"
            )
    if per_node is None:
        return []
    wanted = [
        whole("workers_per_node", n, 0)
        for n in (per_node if isinstance(per_node, Sequence) else [per_node] * len(counts))
    ]
    if len(wanted) != len(counts) or not any(wanted) or any(map(int.__gt__, wanted, counts)):
        raise MisuseError(
            f"workers_per_node={per_node!r}: the cluster's nodes have {counts} bundles"
        )
    return wanted


def _by_node(gpu_ids: Any, counts: list[int]) -> list[list[int]]:
    """A flat list is that of all nodes, or of each."""
    if gpu_ids is None or gpu_ids == "auto":
        return []
    lists = list(gpu_ids) if isinstance(gpu_ids, Sequence) and not isinstance(gpu_ids, str) else []
    if not all(isinstance(one, Sequence) for one in lists):
        ends = accumulate(counts) if len(lists) == sum(counts) else counts
        lists = (
            [lists[end - count : end] for count, end in zip(counts, ends, strict=True)]
            if len(lists) in (sum(counts), max(counts))
            else []
        )
    if [len(set(one)) for one in lists] != counts or list(map(len, lists)) != counts:
        raise MisuseError(
            f"gpu_ids={gpu_ids!r}: write 'auto', or as many different numbers as the nodes have bundles, {counts}"
        )
    return [[whole("a GPU's id", number, 0) for number in one] for one in lists]
