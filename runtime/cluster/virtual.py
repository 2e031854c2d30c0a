"""`VirtualCluster`: a program's handle on a reservation in the master (`control/reservations.py`)."""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import accumulate
from numbers import Real
from typing import Any, NamedTuple, Self

from runtime.cluster import session
from runtime.control.reservations import Assign, Release, Reserve, Vacate
from runtime.control.roster import ReservedNode, TiedBundles
from runtime.errors import Closed, MisuseError, RuntimeFault
from runtime.given import whole
from runtime.plan.hosts import parse_hosts

log = logging.getLogger(__name__)


class PlacementGroup(NamedTuple):
    """One node of a cluster. `gpu_ids`: of its bundles, as `CUDA_VISIBLE_DEVICES` names them; none on CPUs."""

    host: str
    bundle_count: int
    gpu_ids: tuple[str, ...]
    node_rank: int


class VirtualCluster:
    """So many bundles on each of some nodes. Nothing starts before it is needed, and `with` shuts it down.

    The nodes lie on `hosts`, else on those of the Slurm allocation or of the program's job, else on this machine. A bundle is
    a GPU if there are any, unless `use_gpus=False`; `gpus_per_bundle=0.5` makes it half of one. `gpu_ids` is "auto", a list, or a
    list for each node. With `wait`, a cluster that does not fit waits for room, and raises `Timeout` after `timeout` seconds. With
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
        gpus_per_bundle: float = 1,
        wait: bool = False,
        timeout: float | None = None,
    ) -> None:
        self._counts = _check_counts(bundle_ct_per_node_list)
        self._gpu_ids = _split_gpu_ids(gpu_ids, self._counts)
        self._use_gpus = use_gpus
        self._max_groups = None if enable_colocation else 1
        """How many groups may have one bundle. None: any number."""
        if max_colocated_worker_groups is not None:
            self._max_groups = whole("max_colocated_worker_groups", max_colocated_worker_groups, 1)
        self.communication_backend = _check_backend(communication_backend)
        self.gpus_per_bundle = _check_share(gpus_per_bundle)
        self.name = name or f"VirtualCluster({self._counts})"
        self.monitor_memory = monitor_memory
        self._ports = _check_ports(port_range)
        self._hosts = hosts if hosts is None or isinstance(hosts, str) else ",".join(hosts)
        self._options = launch_options or {}
        self._wait = bool(wait)
        self._timeout = _check_timeout(timeout, wait)

        self._reserving = threading.Lock()
        self._key = ""
        """Names the reservation in the master, from the moment that it is asked for."""
        self._placed: list[PlacementGroup] = []
        self._nodes: list[dict[str, Any]] = []
        """The job's nodes, as the master's status has them."""
        self._groups: list[Any] = []

    def world_size(self) -> int:
        """Return the number of bundles."""
        return sum(self._counts)

    def node_count(self) -> int:
        """Count the nodes that have bundles. Only these count where a node is given by its number."""
        return sum(map(bool, self._counts))

    def get_placement_groups(self) -> list[PlacementGroup]:
        """Reserve the bundles unless that is done, and return each node's `host`, `bundle_count` and `gpu_ids`. Raises
        `ResourceInsufficientError`."""
        with self._reserving:
            if not self._placed:
                key = secrets.token_hex(8)
                try:
                    self._reserve(key)
                except BaseException:
                    # The master may have granted it just as the wait was given up, or just after
                    # another thread has shut the cluster down.
                    _send(Release(key))
                    self._release(None)
                    raise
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

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self._end(error)

    def _end(self, error: BaseException | None) -> bool:
        ended = [group.shutdown(force=error is not None) for group in list(self._groups)]
        self._release(error)
        return all(ended)

    def _reserve(self, key: str) -> None:
        with session.lock:
            session.join(self._hosts, self._options)
            session.clusters.append(self)
            self._key = key
        hosts = parse_hosts(self._hosts, "hosts") if self._hosts else []
        wish = Reserve(
            key=key,
            name=self.name,
            bundle_counts=self._counts,
            gpus_per_bundle=self.gpus_per_bundle,
            use_gpus=None if self._use_gpus is None else bool(self._use_gpus),
            gpu_ids=self._gpu_ids,
            hosts=[host.name for host in hosts],
            apart=self.communication_backend == "nccl",
            wait=self._wait,
        )
        # The session's lock is not held here: another thread must be able to make room.
        answer = session.ask(**wish.to_message(), timeout=self._timeout)
        reserved = [ReservedNode(**one) for one in answer]
        self._nodes = session.ask("status")["nodes"]
        with session.lock:
            if self._key != key:
                raise Closed(f"{self.name} was shut down while it was being reserved")
            self._placed = [self._to_placement_group(one) for one in reserved]
        expects_gpus = self._gpu_ids or self.communication_backend == "nccl"
        if expects_gpus and not reserved[0].devices:
            log.warning("%s has no GPUs: its workers use the CPU, and gloo", self.name)

    def _to_placement_group(self, reserved: ReservedNode) -> PlacementGroup:
        host = self._nodes[reserved.node]["name"]
        return PlacementGroup(host, reserved.bundle_count, tuple(reserved.devices), reserved.node)

    def _release(self, error: BaseException | None) -> None:
        with session.lock:
            if not self._key:
                return
            _send(Release(self._key))
            self._key = ""
            self._placed = []
            session.clusters.remove(self)
            session.end_if_unused(error)

    def _add_group(
        self, group: Any, per_node: int | Sequence[int] | None, tied: Sequence[TiedBundles] | None
    ) -> list[TiedBundles]:
        """Have the master give a group its bundles."""
        sizes = [count for count in self._counts if count]
        if tied is not None:
            entry = Assign(
                self._key, group.name, self._max_groups, tied=_check_tied(tied, sizes, per_node)
            )
        else:
            counts = _check_workers_per_node(per_node, sizes)
            entry = Assign(self._key, group.name, self._max_groups, counts=counts)
        assigned = session.ask(**entry.to_message())
        self._groups.append(group)
        return [(node, list(bundles)) for node, bundles in assigned]

    def _remove_group(self, group: Any) -> None:
        """Give a group's bundles back."""
        with session.lock:
            if group not in self._groups:
                return
            self._groups.remove(group)
            _send(Vacate(self._key, group.name))


def _send(entry: Release | Vacate) -> None:
    """Give something back to the master, unless the job has ended."""
    with suppress(RuntimeFault):
        session.ask(**entry.to_message())


def _check_counts(counts: Sequence[int]) -> list[int]:
    if not isinstance(counts, Sequence) or not any(counts):
        raise MisuseError(f"VirtualCluster({counts!r}): give the bundles of each node, as [8, 8]")
    return [whole("a node's bundles", count, 0) for count in counts]


def _check_backend(backend: str | None) -> str | None:
    name = backend and backend.lower()
    if name not in (None, "nccl", "gloo"):
        raise MisuseError(f"communication_backend={backend!r}: allowed are 'nccl', 'gloo' and None")
    return name


def _is_number(value: Any) -> bool:
    return isinstance(value, Real) and not isinstance(value, bool)


def _check_share(share: float) -> float:
    if not _is_number(share) or not 0 < share <= 1:
        raise MisuseError(
            f"gpus_per_bundle={share!r}: write a number above 0 and up to 1. For no GPUs say "
            "use_gpus=False; for workers that see several GPUs, tie bundles with bundle_indices_list"
        )
    return 1 if share == 1 else float(share)  # `configure_worker` gets a whole GPU as an int


def _check_timeout(timeout: float | None, wait: bool) -> float | None:
    if timeout is None:
        return None
    if not wait or not _is_number(timeout) or not timeout > 0:
        raise MisuseError(f"timeout={timeout!r}: write seconds above 0, together with wait=True")
    return float(timeout)


def _check_ports(ports: tuple[int, int] | None) -> tuple[int, int]:
    if ports and not 0 < ports[0] < ports[-1] <= 65536:
        raise MisuseError(f"port_range={ports!r}: write (low, high), of which high is excluded")
    return ports or (0, 1)  # port 0 lets the kernel choose


def _check_tied(
    tied: Sequence[TiedBundles], sizes: list[int], per_node: int | Sequence[int] | None
) -> list[TiedBundles]:
    """Return `bundle_indices_list` as plain lists. Raises `MisuseError` if it names no bundles of the cluster."""
    existing = {(node, bundle) for node, size in enumerate(sizes) for bundle in range(size)}
    try:
        # An empty list of bundles stands as -1, which does not exist.
        named = [(node, bundle) for node, bundles in tied for bundle in bundles or [-1]]
        is_each_once = 0 < len(named) == len(existing.intersection(named))
    except (TypeError, ValueError):
        is_each_once = False
    if per_node is not None or not is_each_once:
        raise MisuseError(
            f"bundle_indices_list={tied!r:.100}: write [(node, [bundle, ...]), ...], each bundle "
            f"of {sizes} once at most, and no workers_per_node"
        )
    return [(int(node), [int(bundle) for bundle in bundles]) for node, bundles in tied]


def _check_workers_per_node(per_node: int | Sequence[int] | None, sizes: list[int]) -> list[int]:
    """Return the workers of each node, if they are given. Raises `MisuseError` for too many."""
    if per_node is None:
        return []
    given = per_node if isinstance(per_node, Sequence) else [per_node] * len(sizes)
    counts = [whole("workers_per_node", count, 0) for count in given]
    is_too_many = any(count > size for count, size in zip(counts, sizes, strict=False))
    if len(counts) != len(sizes) or not any(counts) or is_too_many:
        raise MisuseError(
            f"workers_per_node={per_node!r}: the cluster's nodes have {sizes} bundles"
        )
    return counts


def _split_gpu_ids(gpu_ids: Any, counts: list[int]) -> list[list[int]]:
    """Return a list of GPU ids for each node, or no lists for "auto"."""
    if gpu_ids is None or gpu_ids == "auto":
        return []
    is_list = isinstance(gpu_ids, Sequence) and not isinstance(gpu_ids, str)
    given = list(gpu_ids) if is_list else []
    if all(isinstance(one, Sequence) for one in given):
        by_node = given
    elif len(given) == sum(counts):  # one id for each bundle of the cluster
        ends = accumulate(counts)
        by_node = [given[end - count : end] for count, end in zip(counts, ends, strict=True)]
    elif len(given) == max(counts):  # the same ids on each node
        by_node = [given[:count] for count in counts]
    else:
        by_node = []
    lengths = [len(ids) for ids in by_node]
    different = [len(set(ids)) for ids in by_node]
    if lengths != counts or different != counts:
        raise MisuseError(
            f"gpu_ids={gpu_ids!r}: write 'auto', or as many different numbers as the nodes have "
            f"bundles, {counts}"
        )
    return [[whole("a GPU's id", number, 0) for number in ids] for ids in by_node]
