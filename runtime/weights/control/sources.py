"""Choose from where a replica fetches the newest publication: the senders, or a peer replica.

A peer replica on the same host is preferred to senders on another. Once eight groups fetch from the
senders, further replicas fetch from any peer replica, each of which serves two at a time. A
replica that only has to read its host copies needs no such place.

No other replica is a source. A peer replica has the same names, dtypes and sharding, so its rank k
has exactly what rank k needs. It sends from its live model, since a copy would double its memory,
and a fingerprint shows whether that has changed.
"""

from __future__ import annotations

from collections import Counter
from functools import cached_property
from typing import NamedTuple

from runtime.weights.control.messages import WeightSource
from runtime.weights.control.records import AttemptRecord, Need, ReplicaRecord, Weights

MAX_GROUPS_AT_SENDERS = 8
"""How many side groups may pull from the senders before further replicas are sent elsewhere."""
MAX_PULLS_PER_PEER_REPLICA = 2
"""How many replicas may pull from one peer replica at a time."""


class SourceChoice(NamedTuple):
    """The sources of one attempt. The fields are those of an `AttemptRecord`."""

    sources: tuple[WeightSource, ...]
    peer_replica: str
    group_count: int


class SourceSupply:
    """Who holds the newest publication, and how busy each of them is.

    It serves one pass over the waiting replicas, and must be told of each attempt that starts.
    """

    def __init__(self, weights: Weights) -> None:
        assert weights.publications.newest is not None
        self._weights = weights
        self._newest = weights.publications.newest
        self._groups_at_senders = 0
        self._pulls_by_peer_replica = Counter[str]()
        self._fetching_by_layouts: dict[str, list[ReplicaRecord]] = {}
        for name, attempt in weights.attempts.items():
            self.add_attempt(weights.replicas[name], attempt)

    def add_attempt(self, replica: ReplicaRecord, attempt: AttemptRecord) -> None:
        """Count the load of a running attempt. One that has stalled takes nobody's place."""
        if attempt.is_stalled:
            return
        if attempt.peer_replica:
            self._pulls_by_peer_replica[attempt.peer_replica] += 1
        else:
            self._groups_at_senders += attempt.group_count
        if attempt.publication == self._newest.number:
            self._fetching_by_layouts.setdefault(replica.layouts, []).append(replica)

    def choose(self, replica: ReplicaRecord, need: Need) -> SourceChoice | None:
        """Return the nearest sources that have room for a replica, or None if there are none."""
        senders = self._newest.sources
        if senders and all(host in need.hosts for host in self._newest.hosts):
            return self._choose_senders(need)
        if senders and need.may_follow and self._are_written_or_mapped(need.hosts):
            # Choose the senders however busy they are. The ranks read only from their own hosts,
            # either from a host copy or from the senders' memory, so they pin the senders but need
            # no side group.
            return SourceChoice(senders, peer_replica="", group_count=0)

        peer_replicas = self._list_peer_replicas_with_room(replica)
        neighbors = [holder for holder in peer_replicas if _is_on_hosts(holder, need.hosts)]
        if neighbors:
            return self._choose_peer_replica(neighbors, need)
        # A replica whose retry of NCCL has failed keeps its place, since its requests are paused.
        keeps_place = replica.last_failure is not None and replica.last_failure.report.is_nccl_retry
        if senders and (keeps_place or self._groups_at_senders < MAX_GROUPS_AT_SENDERS):
            return self._choose_senders(need)
        if peer_replicas:
            return self._choose_peer_replica(peer_replicas, need)
        return None

    def is_busy_for(self, replica: ReplicaRecord) -> bool:
        """Return whether a replica that has got no sources will get some once they have room."""
        return bool(self._newest.sources) or replica.layouts in self._holders_by_layouts

    def list_fetching_peers(self, replica: ReplicaRecord) -> list[ReplicaRecord]:
        """Return the peer replicas that are fetching the publication, and may soon be sources."""
        return self._fetching_by_layouts.get(replica.layouts, [])

    @cached_property
    def _holders_by_layouts(self) -> dict[str, list[ReplicaRecord]]:
        """Return the replicas from which peer replicas can fetch the publication."""
        holders: dict[str, list[ReplicaRecord]] = {}
        for replica in self._weights.replicas.values():
            if replica.shared and replica.publication == self._newest.number:
                holders.setdefault(replica.layouts, []).append(replica)
        return holders

    def _list_peer_replicas_with_room(self, replica: ReplicaRecord) -> list[ReplicaRecord]:
        peer_replicas = self._holders_by_layouts.get(replica.layouts, [])
        # Drop the replicas that have reached their limit of fetches. Change the stored list itself,
        # so that later calls need not check them again. No fetch ends while this object is choosing
        # sources.
        peer_replicas[:] = [
            holder
            for holder in peer_replicas
            if self._pulls_by_peer_replica[holder.name] < MAX_PULLS_PER_PEER_REPLICA
        ]
        return peer_replicas

    def _are_written_or_mapped(self, hosts: tuple[str, ...]) -> bool:
        """Return whether each of these hosts has a writer of the publication, or all senders."""
        newest = self._newest
        return all(host in newest.hosts_with_writer or (host,) == newest.hosts for host in hosts)

    def _choose_senders(self, need: Need) -> SourceChoice:
        # Count one process group for each receiving host, except a host on which all the senders
        # run. There the ranks map the senders' memory.
        hosts_with_group = [host for host in set(need.hosts) if (host,) != self._newest.hosts]
        return SourceChoice(
            self._newest.sources, peer_replica="", group_count=len(hosts_with_group)
        )

    def _choose_peer_replica(self, peer_replicas: list[ReplicaRecord], need: Need) -> SourceChoice:
        least_busy = min(peer_replicas, key=lambda holder: self._pulls_by_peer_replica[holder.name])
        return SourceChoice(least_busy.shared, least_busy.name, group_count=len(set(need.hosts)))


def _is_on_hosts(peer_replica: ReplicaRecord, hosts: tuple[str, ...]) -> bool:
    """Return whether each rank of a peer replica is on the host that `hosts` has at its place."""
    places = zip(peer_replica.shared, hosts, strict=True)
    return all(source.participant.host == host for source, host in places)
