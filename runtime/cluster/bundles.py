"""The bundles that the master has reserved for one cluster, and the supervisors that run on them.

This is the part of a `VirtualCluster` that the session keeps. It refers to the user's cluster and
groups only weakly, so that they can be collected.
"""

from __future__ import annotations

import secrets
import weakref
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from runtime.api import implicit_job
from runtime.calls import role_owners
from runtime.control.membership.records import ReservedNode
from runtime.control.membership.reservations import Release, Reserve, Vacate
from runtime.errors import Closed, RuntimeFault

if TYPE_CHECKING:
    from runtime.cluster.supervisor import GroupSupervisor


class PlacementGroup(NamedTuple):
    """One node of a cluster. `gpu_ids`: of its bundles, as `CUDA_VISIBLE_DEVICES` names them; none on CPUs."""

    host: str
    bundle_count: int
    gpu_ids: tuple[str, ...]
    node_rank: int


class Bundles:
    """One reservation, from the moment that it is asked for until it is released."""

    def __init__(self, cluster: object, gpus_per_bundle: float, ports: tuple[int, int]) -> None:
        self.key = secrets.token_hex(8)
        """Names the reservation in the master."""
        self.gpus_per_bundle = gpus_per_bundle
        self.placed: list[PlacementGroup] = []
        """By node of the cluster. Empty until the master has granted the bundles."""
        self.job_nodes: list[dict[str, Any]] = []
        """The job's nodes, as the master's status has them."""
        self.supervisors: list[GroupSupervisor] = []
        self._cluster = weakref.ref(cluster)
        self._ports = ports

    @property
    def is_dropped(self) -> bool:
        """Tell whether the user's cluster has been collected."""
        return self._cluster() is None

    def reserve(self, wish: Reserve, timeout: float | None) -> None:
        """Ask the master for the bundles. Raises `ResourceInsufficientError`."""
        # The session's lock is not held here: another thread must be able to make room.
        answer = implicit_job.ask(**wish.to_message(), timeout=timeout)
        self.job_nodes = implicit_job.ask("status")["nodes"]
        with implicit_job.lock:
            if self not in implicit_job.clusters:
                raise Closed(f"{wish.name} was shut down while it was being reserved")
            self.placed = [self._to_placement_group(ReservedNode(**one)) for one in answer]

    def reserve_port(self, node: int) -> tuple[str, int]:
        """Return the address of a node of the cluster, and a new port there."""
        host = self.job_nodes[self.placed[node].node_rank]
        port = implicit_job.ask_agent(implicit_job.get_agent_address(host), "reserve", *self._ports)
        return host["ip"] or "127.0.0.1", port

    def vacate(self, supervisor: GroupSupervisor) -> None:
        """Take back the bundles of a supervisor whose workers have ended."""
        with implicit_job.lock:
            if supervisor in self.supervisors:
                self.supervisors.remove(supervisor)
                role_owners.unpin(supervisor.name)
                _give_back(Vacate(self.key, supervisor.name))

    def release(self) -> None:
        """Give the bundles back to the master, or withdraw the request for them."""
        with implicit_job.lock:
            _give_back(Release(self.key))
            if self in implicit_job.clusters:
                implicit_job.clusters.remove(self)

    def _to_placement_group(self, reserved: ReservedNode) -> PlacementGroup:
        host = self.job_nodes[reserved.node]["name"]
        return PlacementGroup(host, reserved.bundle_count, tuple(reserved.devices), reserved.node)


def _give_back(entry: Release | Vacate) -> None:
    """Tell the master, unless the job has ended."""
    with suppress(RuntimeFault):
        implicit_job.ask(**entry.to_message())
