"""Provide `VirtualCluster`: a program's handle on bundles that the master reserves for it.

The master's side of this is `control/membership/scheduling/reservations.py`.
"""

from __future__ import annotations

import logging
import sys
import threading
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import accumulate, pairwise
from numbers import Real
from typing import Any, Self

from runtime.api import implicit_job
from runtime.base.checks import check_int, check_seconds
from runtime.base.user_program import program
from runtime.cluster import lifetimes
from runtime.cluster.bundles import Bundles, PlacementGroup, TiedBundles
from runtime.control.membership.records import ClusterShape
from runtime.errors import Closed, MisuseError, ResourceInsufficientError, RuntimeFault
from runtime.plan.hosts import parse_hosts

log = logging.getLogger(__name__)

_LOST_WORK_ERROR = RuntimeFault("work was cut off")
"""The error with which a job is ended, so that it is not listed as finished."""
_ANY_PORT_RANGE = (0, 1)
"""This range has only port 0, which lets the kernel choose."""


class VirtualCluster:
    """A reservation of bundles on one or more nodes.

    A *bundle* holds the resources of one worker, as in a Ray placement group. `[2, 2]` reserves two
    bundles on each of two nodes. The cluster starts at its first use, and leaving its `with` block
    shuts it down.

    - `hosts` defaults to the hosts of the Slurm allocation or of the program's job, or else to this
      host. If there are fewer hosts than nodes, nodes share a host.
    - A bundle has `gpus_per_bundle` GPUs, which may be a fraction, unless there are none or
      `use_gpus=False`. `gpu_ids` is "auto", a list, or one list per node, and indexes a host's
      visible GPUs.
    - `wait` waits for free resources if the cluster does not fit, for up to `timeout` seconds.
    - `enable_colocation` lets several groups share the bundles.
    - `communication_backend` gives each group a process group after its constructor has run, which
      is too late for a model that the constructor shards.
    - `monitor_memory` shows the workers' memory in `peer-runtime status`.
    - `port_range` is (low, high) for `MASTER_PORT`, with high excluded.

    All clusters of a program share one job. The first cluster that is used decides the job's hosts,
    and passes its `launch_options` to `runtime.start`.
    """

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
        self._bundle_counts = _check_bundle_counts(bundle_ct_per_node_list)
        self._gpu_ids = _split_gpu_ids(gpu_ids, self._bundle_counts)
        self._use_gpus = None if use_gpus is None else bool(use_gpus)
        self._max_groups = _check_colocation(enable_colocation, max_colocated_worker_groups)
        self.communication_backend = _check_backend(communication_backend)
        self.gpus_per_bundle = _check_gpus_per_bundle(gpus_per_bundle)
        self.name = name or f"VirtualCluster({self._bundle_counts})"
        self.monitor_memory = monitor_memory
        self._port_range = _check_port_range(port_range)
        if hosts is not None and not isinstance(hosts, str):
            hosts = ",".join(hosts)
        self._hosts = hosts
        self._launch_options = launch_options or {}
        self._waits_for_room = bool(wait)
        self._timeout = _check_timeout(timeout, wait)

        self._reservation_lock = threading.Lock()
        self._bundles: Bundles | None = None
        """It is set from the moment that they are asked for until the cluster is shut down."""
        lifetimes.sweep_when_dropped(self)

    def world_size(self) -> int:
        """Return the number of bundles."""
        return sum(self._bundle_counts)

    def node_count(self) -> int:
        """Return the number of nodes that have bundles, which are the only ones with an index."""
        return len(self._list_node_sizes())

    def get_placement_groups(self) -> list[PlacementGroup]:
        """Return each node's `host`, `bundle_count` and `gpu_ids`.

        The first `get_placement_groups` reserves the bundles, and may raise
        `ResourceInsufficientError`.
        """
        return list(self._ensure_reserved().placement_groups)

    def get_master_address_and_port(self, node: int = 0) -> tuple[str, int]:
        """Return a node's address, and a new free port on that node.

        The last 256 ports returned for a host stay reserved, so bind them with `SO_REUSEADDR`, as
        torch does.
        """
        return self._ensure_reserved().reserve_port(node)

    def shutdown(self) -> bool:
        """Shut down the cluster's groups, and release its bundles.

        Return False if a pending call or a checkpoint was lost. Shutting down the program's last
        cluster also ends the job.
        """
        bundles = self._bundles
        if bundles is None:
            return True
        problems = lifetimes.shut_down(lifetimes.list_supervisors(bundles), None)
        # If this runs in a `finally` block, pass on the exception that is being raised, since it
        # decides whether the job is listed as failed.
        job_error = _LOST_WORK_ERROR if problems else sys.exception()
        self._release(bundles, job_error)
        return not problems

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        bundles = self._bundles
        if bundles is None:
            return
        has_failed = program.is_failure(error)
        supervisors = lifetimes.list_supervisors(bundles)
        is_finished = lifetimes.shut_down_implicitly(supervisors, force=has_failed)
        if not has_failed and not is_finished:
            error = _LOST_WORK_ERROR
        self._release(bundles, error)

    def _list_node_sizes(self) -> list[int]:
        return [count for count in self._bundle_counts if count]

    def _ensure_reserved(self) -> Bundles:
        """Return the bundles, and reserve them first unless that is done."""
        with self._reservation_lock:
            if self._bundles is not None:
                return self._bundles
            bundles = Bundles(self, self._build_shape(), self.gpus_per_bundle, self._port_range)
            try:
                self._request_bundles(bundles)
                self._wait_for_bundles(bundles)
            except BaseException:
                self._release(bundles, None)
                raise
            return bundles

    def _build_shape(self) -> ClusterShape:
        hosts = parse_hosts(self._hosts, "hosts") if self._hosts else []
        return ClusterShape(
            name=str(self.name),
            bundle_counts=self._bundle_counts,
            use_gpus=self._use_gpus,
            gpu_ids=self._gpu_ids,
            hosts=[host.name for host in hosts],
            apart=self.communication_backend == "nccl",
        )

    def _request_bundles(self, bundles: Bundles) -> None:
        """Start the program's job unless it runs, and make the reservation in it."""
        with implicit_job.lock:
            lifetimes.sweep()
            implicit_job.join(self._hosts, self._launch_options)
            lifetimes.end_with_program()
            implicit_job.clusters.append(bundles)
            self._bundles = bundles
            bundles.request()

    def _wait_for_bundles(self, bundles: Bundles) -> None:
        """Wait until the bundles are placed. Wait for room only if this program cannot make any."""
        # Do not hold the job's lock during this wait, since another thread must be able to make
        # room.
        try:
            lifetimes.retry_after_making_room(
                lambda: bundles.wait_until_placed(patient=False), bundles
            )
        except ResourceInsufficientError:
            if not self._waits_for_room:
                raise
        if not bundles.placement_groups:
            bundles.wait_until_placed(patient=True, timeout=self._timeout)

        expects_gpus = self._gpu_ids or self.communication_backend == "nccl"
        if expects_gpus and not bundles.placement_groups[0].gpu_ids:
            log.warning("%s has no GPUs: its workers use the CPU, and gloo", self.name)

    def _release(self, bundles: Bundles, job_error: BaseException | None) -> None:
        """Give the bundles back. If nothing else uses the job, end it with `job_error`."""
        with implicit_job.lock:
            bundles.release()
            if self._bundles is bundles:
                self._bundles = None
                # Release the garbage collected clusters first, so that they do not keep the job
                # running.
                lifetimes.sweep()
                implicit_job.end_if_unused(job_error)

    def _assign(
        self, role: str, per_node: int | Sequence[int] | None, tied: Sequence[TiedBundles] | None
    ) -> tuple[Bundles, list[TiedBundles]]:
        """Give bundles to a group.

        Return the cluster's whole reservation, and the bundles that the group got.
        """
        bundles = self._bundles
        if bundles is None or not bundles.placement_groups:
            raise Closed(f"the cluster of {role} is shut down")
        sizes = self._list_node_sizes()
        chosen = [] if tied is None else _check_bundle_indices_list(tied, sizes, per_node)
        counts = _check_workers_per_node(per_node, sizes)
        assign = partial(bundles.assign, role, self._max_groups, counts, chosen)
        return bundles, lifetimes.retry_after_making_room(assign, bundles)


def _check_bundle_counts(counts: Sequence[int]) -> list[int]:
    if not isinstance(counts, Sequence) or not any(counts):
        raise MisuseError(f"VirtualCluster({counts!r}): give the bundles of each node, as [8, 8]")
    return [check_int("a node's bundles", count, 0) for count in counts]


def _check_colocation(is_enabled: bool, max_groups: int | None) -> int | None:
    """Return how many groups may share a bundle, or None for any number."""
    if max_groups is not None:
        return check_int("max_colocated_worker_groups", max_groups, 1)
    return None if is_enabled else 1


def _check_backend(backend: str | None) -> str | None:
    name = backend and backend.lower()
    if name not in (None, "nccl", "gloo"):
        raise MisuseError(f"communication_backend={backend!r}: choose from 'nccl', 'gloo' and None")
    return name


def _check_gpus_per_bundle(share: Any) -> float:
    """Return the share as a float, or as the int 1, which `configure_worker` then gets."""
    is_number = isinstance(share, Real) and not isinstance(share, bool)
    if not is_number or not 0 < share <= 1:
        raise MisuseError(
            f"gpus_per_bundle={share!r}: write a number above 0 and up to 1. For no GPUs say "
            "use_gpus=False; for workers that see several GPUs, tie bundles with "
            "bundle_indices_list"
        )
    return 1 if share == 1 else float(share)


def _check_timeout(timeout: float | None, wait: bool) -> float | None:
    if timeout is not None and not wait:
        raise MisuseError(f"timeout={timeout!r}: give it together with wait=True")
    return check_seconds("timeout", timeout, above_0=True)


def _check_port_range(ports: tuple[int, int] | None) -> tuple[int, int]:
    if ports and not 0 < ports[0] < ports[-1] <= 65536:
        raise MisuseError(f"port_range={ports!r}: write (low, high), of which high is excluded")
    return ports or _ANY_PORT_RANGE


def _check_bundle_indices_list(
    tied: Sequence[TiedBundles], node_sizes: list[int], per_node: int | Sequence[int] | None
) -> list[TiedBundles]:
    """Return `bundle_indices_list` as lists of ints. Raises `MisuseError` if it is wrong."""
    try:
        is_valid = _names_each_bundle_at_most_once(tied, node_sizes)
    except (TypeError, ValueError):  # `tied` is not a list of pairs.
        is_valid = False
    if per_node is not None or not is_valid:
        raise MisuseError(
            f"bundle_indices_list={tied!r:.100}: write [(node, [bundle, ...]), ...], each bundle "
            f"of {node_sizes} once at most, and no workers_per_node"
        )
    return [(int(node), list(map(int, bundles))) for node, bundles in tied]


def _names_each_bundle_at_most_once(tied: Sequence[TiedBundles], node_sizes: list[int]) -> bool:
    """Return whether `tied` names only existing bundles, none twice, and has no empty list."""
    unnamed: set[tuple[int, int]] = set()
    for node, size in enumerate(node_sizes):
        unnamed.update((node, bundle) for bundle in range(size))
    for node, bundles in tied:
        if not bundles:
            return False
        for bundle in bundles:
            if (node, bundle) not in unnamed:
                return False
            unnamed.remove((node, bundle))
    return len(unnamed) < sum(node_sizes)


def _check_workers_per_node(
    per_node: int | Sequence[int] | None, node_sizes: list[int]
) -> list[int]:
    """Return the workers of each node, if they are given. Raises `MisuseError` for too many."""
    if per_node is None:
        return []
    requested = per_node if isinstance(per_node, Sequence) else [per_node] * len(node_sizes)
    counts = [check_int("workers_per_node", count, 0) for count in requested]
    is_too_many = any(count > size for count, size in zip(counts, node_sizes, strict=False))
    if len(counts) != len(node_sizes) or not any(counts) or is_too_many:
        raise MisuseError(
            f"workers_per_node={per_node!r}: the cluster's nodes have {node_sizes} bundles"
        )
    return counts


def _split_gpu_ids(gpu_ids: Any, bundle_counts: list[int]) -> list[list[int]]:
    """Return a list of GPU ids for each node, or no lists for "auto"."""
    if gpu_ids is None or gpu_ids == "auto":
        return []
    ids_by_node = []
    if isinstance(gpu_ids, Sequence) and not isinstance(gpu_ids, str):
        ids_by_node = _group_ids_by_node(list(gpu_ids), bundle_counts)

    id_counts = [len(ids) for ids in ids_by_node]
    distinct_counts = [len(set(ids)) for ids in ids_by_node]
    if id_counts != bundle_counts or distinct_counts != bundle_counts:
        raise MisuseError(
            f"gpu_ids={gpu_ids!r}: write 'auto', or as many different numbers as the nodes have "
            f"bundles, {bundle_counts}"
        )
    checked = []
    for ids in ids_by_node:
        checked.append([check_int("a GPU's id", gpu_id, 0) for gpu_id in ids])
    return checked


def _group_ids_by_node(ids: list[Any], bundle_counts: list[int]) -> list[Any]:
    """Read the three forms of `gpu_ids`. Return no lists if it has none of them."""
    if all(isinstance(node_ids, Sequence) for node_ids in ids):
        return ids
    if len(ids) == sum(bundle_counts):  # There is one id for each bundle of the cluster.
        bounds = pairwise(accumulate(bundle_counts, initial=0))
        return [ids[start:end] for start, end in bounds]
    if len(ids) == max(bundle_counts):  # Each node uses the same ids.
        return [ids[:count] for count in bundle_counts]
    return []
