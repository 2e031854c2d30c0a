"""`VirtualCluster`: a program's handle on a reservation in the master (`control/membership/reservations.py`)."""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import accumulate
from numbers import Real
from typing import Any, Self

from runtime.api import implicit_job
from runtime.base import program
from runtime.base.checks import check_int, check_seconds
from runtime.cluster import lifetimes
from runtime.cluster.bundles import Bundles, PlacementGroup
from runtime.control.membership.records import TiedBundles
from runtime.control.membership.reservations import Assign, Reserve
from runtime.errors import Closed, MisuseError, ResourceInsufficientError, RuntimeFault
from runtime.plan.hosts import parse_hosts

log = logging.getLogger(__name__)

_LOST_WORK = RuntimeFault("work was cut off")
"""What a job is ended with, so that it is not listed as finished."""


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
            self._max_groups = check_int(
                "max_colocated_worker_groups", max_colocated_worker_groups, 1
            )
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
        self._bundles: Bundles | None = None
        """Set from the moment that they are asked for until the cluster is shut down."""
        lifetimes.watch(self)

    def world_size(self) -> int:
        """Return the number of bundles."""
        return sum(self._counts)

    def node_count(self) -> int:
        """Count the nodes that have bundles. Only these count where a node is given by its number."""
        return sum(map(bool, self._counts))

    def get_placement_groups(self) -> list[PlacementGroup]:
        """Reserve the bundles unless that is done, and return each node's `host`, `bundle_count` and `gpu_ids`. Raises
        `ResourceInsufficientError`."""
        return list(self._get_bundles().placed)

    def get_master_address_and_port(self, node: int = 0) -> tuple[str, int]:
        """A new port each time. A host's last 256 stay reserved; a server can listen there with `SO_REUSEADDR`, as torch's does."""
        return self._get_bundles().reserve_port(node)

    def shutdown(self) -> bool:
        """End its groups as their `shutdown()` does, and give its bundles back. The program's last cluster ends the job."""
        bundles = self._bundles
        if bundles is None:
            return True
        problems = lifetimes.shut_down(list(bundles.supervisors), lifetimes.TIMEOUT_S)
        # In a `finally` block, the exception that is on its way out decides how the job is listed.
        self._release(bundles, _LOST_WORK if problems else sys.exception())
        return not problems

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        bundles = self._bundles
        if bundles is None:
            return
        has_failed = program.is_failure(error)
        is_finished = lifetimes.shut_down_unasked(list(bundles.supervisors), force=has_failed)
        self._release(bundles, error if has_failed or is_finished else _LOST_WORK)

    def _get_bundles(self) -> Bundles:
        """Return the bundles, and reserve them first unless that is done."""
        with self._reserving:
            if self._bundles is not None:
                return self._bundles
            bundles = Bundles(self, self.gpus_per_bundle, self._ports)
            try:
                self._reserve(bundles)
            except BaseException:
                # The master may have granted them just as the wait was given up, or just after
                # another thread has shut the cluster down.
                self._release(bundles, None)
                raise
            return bundles

    def _reserve(self, bundles: Bundles) -> None:
        with implicit_job.lock:
            lifetimes.sweep()
            implicit_job.join(self._hosts, self._options)
            lifetimes.end_with_program()
            implicit_job.clusters.append(bundles)
            self._bundles = bundles
        hosts = parse_hosts(self._hosts, "hosts") if self._hosts else []
        wish = Reserve(
            key=bundles.key,
            name=self.name,
            bundle_counts=self._counts,
            gpus_per_bundle=self.gpus_per_bundle,
            use_gpus=None if self._use_gpus is None else bool(self._use_gpus),
            gpu_ids=self._gpu_ids,
            hosts=[host.name for host in hosts],
            apart=self.communication_backend == "nccl",
            wait=False,
        )
        try:
            lifetimes.with_room(lambda: bundles.reserve(wish, None), bundles)
        except ResourceInsufficientError:
            if not self._wait:
                raise
        if not bundles.placed:
            bundles.reserve(replace(wish, wait=True), self._timeout)
        expects_gpus = self._gpu_ids or self.communication_backend == "nccl"
        if expects_gpus and not bundles.placed[0].gpu_ids:
            log.warning("%s has no GPUs: its workers use the CPU, and gloo", self.name)

    def _release(self, bundles: Bundles, error: BaseException | None) -> None:
        with implicit_job.lock:
            bundles.release()
            if self._bundles is bundles:
                self._bundles = None
                lifetimes.sweep()  # a dropped cluster does not keep the job
                implicit_job.end_if_unused(error)

    def _assign(
        self, name: str, per_node: int | Sequence[int] | None, tied: Sequence[TiedBundles] | None
    ) -> tuple[Bundles, list[TiedBundles]]:
        """Have the master give a group its bundles. Return all of the cluster, and the group's."""
        bundles = self._bundles
        if bundles is None:
            raise Closed(f"the cluster of {name} is shut down")
        sizes = [count for count in self._counts if count]
        if tied is not None:
            entry = Assign(
                bundles.key, name, self._max_groups, tied=_check_tied(tied, sizes, per_node)
            )
        else:
            counts = _check_workers_per_node(per_node, sizes)
            entry = Assign(bundles.key, name, self._max_groups, counts=counts)
        assigned = lifetimes.with_room(lambda: implicit_job.ask(**entry.to_message()), bundles)
        return bundles, [(node, list(numbers)) for node, numbers in assigned]


def _check_counts(counts: Sequence[int]) -> list[int]:
    if not isinstance(counts, Sequence) or not any(counts):
        raise MisuseError(f"VirtualCluster({counts!r}): give the bundles of each node, as [8, 8]")
    return [check_int("a node's bundles", count, 0) for count in counts]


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
    if timeout is not None and not wait:
        raise MisuseError(f"timeout={timeout!r}: give it together with wait=True")
    return check_seconds("timeout", timeout, above_0=True)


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
    counts = [check_int("workers_per_node", count, 0) for count in given]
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
    return [[check_int("a GPU's id", number, 0) for number in ids] for ids in by_node]
