"""Hold the bundles that the master has reserved for one cluster.

A *bundle* is the room for one worker: a GPU, a share of one, or a slot on a host without GPUs.
`Bundles` is the part of a `VirtualCluster` that the program's job keeps. It refers to the user's
cluster only weakly, so that the cluster can be garbage collected.
"""

from __future__ import annotations

import secrets
import weakref
from contextlib import suppress
from typing import NamedTuple

from runtime.agent.peer_messages import ReservePort
from runtime.api import implicit_job
from runtime.control.membership.messages import GetMembershipStatus
from runtime.control.membership.records import JobNode, ReservedNode
from runtime.control.membership.reservation_messages import (
    ReleaseReservation,
    ReserveBundles,
    VacateBundles,
)
from runtime.control.public import ask_sync
from runtime.errors import Closed, RuntimeFault


class PlacementGroup(NamedTuple):
    """The bundles that a cluster has on one of its nodes."""

    host: str
    bundle_count: int
    gpu_ids: tuple[str, ...]
    """The GPU of each bundle, as `CUDA_VISIBLE_DEVICES` names it. It is empty without GPUs."""
    node_rank: int
    """The number of the host within the job."""


class Bundles:
    """A cluster's reservation of bundles (slots for workers), from its request to its release."""

    def __init__(
        self, cluster: object, gpus_per_bundle: float, port_range: tuple[int, int]
    ) -> None:
        self.key = secrets.token_hex(8)
        """The name of the reservation in the master."""
        self.gpus_per_bundle = gpus_per_bundle
        self.placement_groups: list[PlacementGroup] = []
        """One for each node of the cluster, once the master has granted the bundles."""
        self.job_nodes: list[JobNode] = []
        """The job's hosts, as they were when the bundles were granted."""
        self._cluster = weakref.ref(cluster)
        self._port_range = port_range

    @property
    def is_dropped(self) -> bool:
        """Return whether the user's cluster has been garbage collected."""
        return self._cluster() is None

    def reserve(self, request: ReserveBundles, timeout: float | None) -> None:
        """Ask the master for the bundles. Raises `ResourceInsufficientError`."""
        # The job's lock is not held during the wait: another thread must be able to make room.
        reserved_nodes = ask_sync(request, timeout)
        self.job_nodes = ask_sync(GetMembershipStatus()).nodes
        with implicit_job.lock:
            if self not in implicit_job.clusters:
                raise Closed(f"{request.name} was shut down while it was being reserved")
            self.placement_groups = [self._to_placement_group(node) for node in reserved_nodes]

    def reserve_port(self, cluster_node: int) -> tuple[str, int]:
        """Return the IP address of a node of the cluster, and a newly reserved port there."""
        host = self.job_nodes[self.placement_groups[cluster_node].node_rank]
        agent = implicit_job.get_agent_address(host)
        port = implicit_job.ask_agent(agent, ReservePort(*self._port_range))
        return host.ip or "127.0.0.1", port

    def vacate(self, role: str) -> None:
        """Take back the bundles of a group whose workers have ended."""
        with suppress(RuntimeFault):  # The job has ended.
            ask_sync(VacateBundles(self.key, role))

    def release(self) -> None:
        """Give the bundles back to the master, or withdraw the request for them."""
        with implicit_job.lock:
            with suppress(RuntimeFault):  # The job has ended.
                ask_sync(ReleaseReservation(self.key))
            if self in implicit_job.clusters:
                implicit_job.clusters.remove(self)

    def _to_placement_group(self, reserved: ReservedNode) -> PlacementGroup:
        host = self.job_nodes[reserved.node].name
        return PlacementGroup(host, reserved.bundle_count, tuple(reserved.devices), reserved.node)
