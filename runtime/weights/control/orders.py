"""Decide what a replica does whose ranks have all begun an update: fetch, keep, wait or fail."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property

from runtime.control.state_machine import Effect, Reply
from runtime.errors import RuntimeFault
from runtime.weights.control import attempts, replicas, senders
from runtime.weights.control.records import Need, ReplicaRecord, Weights
from runtime.weights.control.roster import Roster
from runtime.weights.control.sources import SourceSupply


def give_orders(weights: Weights, roster: Roster, names: Iterable[str], now: float) -> list[Effect]:
    """Answer those of the named replicas that wait for an order, and need not wait any longer."""
    giver = _OrderGiver(weights, roster, now)
    effects: list[Effect] = []
    for name in list(names):
        if name in weights.needs:
            effects += giver.serve(weights.replicas[name], weights.needs[name])
    return effects


class _OrderGiver:
    """One pass over waiting replicas. What they have in common is worked out once, if at all."""

    def __init__(self, weights: Weights, roster: Roster, now: float) -> None:
        self._weights = weights
        self._roster = roster
        self._now = now

    def serve(self, replica: ReplicaRecord, need: Need) -> list[Effect]:
        """Answer the ranks of a replica, or return no effects if they have to wait.

        A replica that lacks the newest publication and cannot reach it waits for the next, since
        its weights may be far too old. If none can come it keeps them, unless they were undone.
        """
        publications = self._weights.publications
        newest = publications.newest
        if newest is not None and not need.accepts(newest.version):
            replica.declined_publication = newest.number
        elif newest is not None and not publications.is_newest_being_undone:
            if need.may_keep and replica.publication == newest.number:
                return self._let_keep(replica)
            choice = self._supply.choose(replica, need)
            if choice is not None:
                has_peer_replicas = self._may_have_peer_replicas(replica)
                effects = attempts.start_attempt(
                    self._weights,
                    replica,
                    newest,
                    choice,
                    self._now,
                    has_peer_replicas=has_peer_replicas,
                )
                self._supply.add_attempt(replica, self._weights.attempts[replica.name])
                return effects
            if self._supply.is_busy_for(replica) or self._supply.list_fetching_peers(replica):
                return []

        if self._final_error is None:
            return []
        may_be_undone = replica.publication < publications.last_rollback_number
        if need.may_keep and not may_be_undone and not publications.is_newest_being_undone:
            return self._let_keep(replica)
        return replicas.fail_arrivals(self._weights, replica, self._final_error)

    @cached_property
    def _supply(self) -> SourceSupply:
        return SourceSupply(self._weights)

    @cached_property
    def _final_error(self) -> RuntimeFault | None:
        return senders.build_error_if_over(self._weights, self._roster)

    def _let_keep(self, replica: ReplicaRecord) -> list[Effect]:
        effects: list[Effect] = [Reply(arrival.call, None) for arrival in replica.arrivals.values()]
        replica.arrivals = {}
        del self._weights.needs[replica.name]
        return effects

    def _may_have_peer_replicas(self, replica: ReplicaRecord) -> bool:
        """Return whether there is a peer replica, or the role has workers that may become one."""
        for other in self._weights.replicas.values():
            if other is not replica and other.layouts == replica.layouts:
                return True
        role = self._roster.workers[replica.name].role
        for worker in self._roster.roles[role]:
            neighbor = self._weights.find_replica(worker)
            if neighbor is None or not neighbor.layouts:
                return True
        return False
