"""Say what a request about weights waits for, and name the workers that can end the wait."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property
from typing import NamedTuple

from runtime.base.text.phrases import fold_names
from runtime.control.state_machine import CallId, WaitReason
from runtime.errors import join_names
from runtime.job import parse_actor_name
from runtime.weights.control import attempts
from runtime.weights.control.deliveries import DeliveryProgress
from runtime.weights.control.messages import describe_delivery_wait, describe_update_wait
from runtime.weights.control.records import DeliveryWait, Need, ReplicaRecord, Weights
from runtime.weights.control.roster import Roster
from runtime.weights.control.sources import SourceSupply

_MAX_RANGES = 8
"""How many ranges of ranks a list of workers shows."""
_MAX_VERSIONS = 4
"""How many different versions of the senders are shown."""


class _Obstacle(NamedTuple):
    """What stands in the way of a request, and the workers that can remove it."""

    text: str
    workers: Iterable[str] = ()


class Explainer:
    """Explains the waits for one model, as long as nothing changes.

    Thousands of ranks may wait for the same senders, so what they share is worked out only once.
    """

    def __init__(
        self, weights: Weights, roster: Roster, all_weights: Mapping[str, Weights]
    ) -> None:
        self._weights = weights
        self._roster = roster
        self._all_weights = all_weights
        self._reason_by_replica: dict[str, WaitReason] = {}

    @cached_property
    def delivery_reasons(self) -> dict[CallId, WaitReason]:
        """Return the reason of each sender that waits for the replicas."""
        reasons: dict[CallId, WaitReason] = {}
        for delivery in self._weights.deliveries:
            reason = _explain_delivery(self._weights, self._roster, delivery)
            reasons |= dict.fromkeys(delivery.calls, reason)
        return reasons

    def explain_update(self, replica: ReplicaRecord) -> WaitReason:
        """Explain the wait of a replica's rank in any step of an update."""
        if replica.name not in self._reason_by_replica:
            name = self._weights.name
            obstacle = self._find_obstacle_to_update(replica)
            awaited = describe_update_wait(name, tuple(obstacle.workers))
            reason = WaitReason(f"weights {name!r}: {obstacle.text}", awaited)
            self._reason_by_replica[replica.name] = reason
        return self._reason_by_replica[replica.name]

    def _find_obstacle_to_update(self, replica: ReplicaRecord) -> _Obstacle:
        attempt = self._weights.attempts.get(replica.name)
        if attempt is not None:
            missing = attempts.list_awaited_ranks(replica, attempt)
            step = "receive" if attempt.is_transferring else "reach the sources of"
            ranks = f"{_fold(missing)} of this replica"
            return _Obstacle(f"waiting for {ranks} to {step} version {attempt.version}", missing)

        need = self._weights.needs.get(replica.name)
        if need is not None:
            return self._explain_need(replica, need)

        missing = [worker for worker in replica.workers if worker not in replica.arrivals]
        text = (
            f"all ranks of the replica {_fold(replica.workers)} must call update(); "
            f"waiting for {_describe_workers(self._roster, missing)}"
        )
        # If the requested version has not been published, say that too. When all ranks time out
        # waiting for it, the later ranks would otherwise blame only the rank that gave up first.
        missing_version = self._explain_missing_version(replica)
        if missing_version is not None:
            text += f". Besides, {missing_version.text}"
        return _Obstacle(text, missing)

    def _explain_missing_version(self, replica: ReplicaRecord) -> _Obstacle | None:
        """Explain why the ranks that have arrived would get no version even if the others came."""
        arrivals = replica.arrivals.values()
        min_versions = [each.min_version for each in arrivals if each.min_version is not None]
        need = Need(hosts=(), min_version=max(min_versions, default=None))

        versions = [each.held_version for each in arrivals if each.held_version is not None]
        newest = self._weights.publications.newest
        if newest is not None:
            versions.append(newest.version)
        if any(need.accepts(version) for version in versions):
            return None
        return self._explain_need(replica, need)

    def _explain_need(self, replica: ReplicaRecord, need: Need) -> _Obstacle:
        """Explain why a replica whose ranks have all arrived gets no order."""
        if not self._weights.publications.workers:
            return _explain_unknown_name(self._all_weights)
        newest = self._weights.publications.newest
        if newest is None:
            situation = "no version is complete yet"
        elif not need.accepts(newest.version):
            situation = f"version {need.min_version} is needed, and the newest is {newest.version}"
        elif self._weights.publications.is_newest_being_undone:
            situation = f"version {newest.version} is being replaced"
        elif self._supply.is_busy_for(replica) or self._supply.list_fetching_peers(replica):
            busy = self._fetching_workers
            text = f"the workers that hold version {newest.version} are busy sending to {busy.text}"
            return _Obstacle(text, busy.workers)
        else:
            situation = f"not all senders hold version {newest.version} any more"
        return _Obstacle(f"{situation}; {self._late_senders.text}", self._late_senders.workers)

    @cached_property
    def _supply(self) -> SourceSupply:
        return SourceSupply(self._weights)

    @cached_property
    def _fetching_workers(self) -> _Obstacle:
        workers = tuple(_list_fetching_workers(self._weights))
        return _Obstacle(_fold(workers), workers)

    @cached_property
    def _late_senders(self) -> _Obstacle:
        """Return the senders that hold up the next publication."""
        publications = self._weights.publications
        if publications.open_sets:
            latest = publications.open_sets[-1]
            return _explain_open_set(self._weights, self._roster, latest.number, latest.version)
        senders = _describe_workers(self._roster, publications.workers)
        return _Obstacle(f"waiting for {senders} to publish", publications.workers)


def _explain_delivery(weights: Weights, roster: Roster, delivery: DeliveryWait) -> WaitReason:
    """Explain the wait of a sender for the replicas."""
    newest = weights.publications.newest
    if newest is None or newest.number < delivery.set_number:
        obstacle = _explain_open_set(weights, roster, delivery.set_number, delivery.version)
    else:
        awaited_workers = DeliveryProgress(weights, roster, delivery).list_awaited()
        obstacle = _explain_receivers(weights, roster, awaited_workers)
    if not delivery.roles:
        why = (
            f"weights {weights.name!r}: this request needs the version that its caller has "
            f"published; {obstacle.text}"
        )
        return WaitReason(why, describe_update_wait(weights.name, tuple(obstacle.workers)))
    why = f"weights {weights.name!r}: version {delivery.version} is not delivered: {obstacle.text}"
    return WaitReason(why, describe_delivery_wait(weights.name, tuple(obstacle.workers)))


def _explain_unknown_name(all_weights: Mapping[str, Weights]) -> _Obstacle:
    text = "nobody has published weights of this name yet"
    names = [repr(name) for name, other in all_weights.items() if other.publications.workers]
    if names:
        text += f"; the job has the weights {join_names(sorted(names))}"
    return _Obstacle(text)


def _list_fetching_workers(weights: Weights) -> list[str]:
    workers: list[str] = []
    for name, attempt in weights.attempts.items():
        if not attempt.is_stalled:
            workers += weights.replicas[name].workers
    return workers


def _explain_open_set(weights: Weights, roster: Roster, number: int, version: int) -> _Obstacle:
    """Name the senders that have not joined a set, and what they have published instead."""
    publications = weights.publications
    behind = []
    ahead = []
    workers_by_version: dict[int, list[str]] = {}
    for worker in publications.workers:
        sender = publications.senders.get(worker)
        if sender is None or sender.set_number < number:
            behind.append(worker)
        elif sender.set_number > number:
            ahead.append(worker)
        if sender is not None:
            workers_by_version.setdefault(sender.version, []).append(worker)

    # If no sender is behind, name those that are ahead, since some of them have skipped this
    # version.
    missing = behind or ahead
    text = f"waiting for {_describe_workers(roster, missing)} to publish version {version}"
    if len(workers_by_version) > 1:
        versions = [f"{_fold(names)} at {each}" for each, names in workers_by_version.items()]
        text += f" (the senders are at different versions: {join_names(versions, _MAX_VERSIONS)})"

    have_only_some_published = 0 < len(publications.senders) < len(publications.workers)
    if have_only_some_published and publications.newest is None:
        ranks = sorted(parse_actor_name(worker).rank for worker in publications.senders)
        text += (
            f"; if only {_fold(publications.senders)} should publish, write "
            f"WeightSender(..., ranks=[{join_names([str(rank) for rank in ranks])}])"
        )
    return _Obstacle(text, tuple(missing))


def _explain_receivers(weights: Weights, roster: Roster, workers: list[str]) -> _Obstacle:
    """Say which of the workers that lack a publication are fetching it, and which are not."""
    idle = []
    updating = []
    for worker in workers:
        replica = weights.find_receiving_replica(worker)
        if replica is None:
            idle.append(worker)
        elif replica.name in weights.attempts or replica.name in weights.needs:
            updating.append(worker)
        elif worker not in replica.arrivals:
            idle.append(worker)
        else:
            # This rank has called `update()`, so name the ranks of its replica that have not. They
            # may belong to a role that the sender has not named.
            idle += [fellow for fellow in replica.workers if fellow not in replica.arrivals]
    idle = list(dict.fromkeys(idle))

    parts = []
    if idle:
        parts.append(f"for {_describe_workers(roster, idle)} to call update()")
    if updating:
        parts.append(f"for {_fold(updating)} to finish update()")
    return _Obstacle(f"waiting {', and '.join(parts)}", idle + updating)


def _describe_workers(roster: Roster, workers: Iterable[str]) -> str:
    """Name workers, with the state of those that have no process."""
    workers_by_note: dict[str, list[str]] = {}
    for worker in workers:
        state = roster.workers[worker].state if worker in roster.workers else "removed"
        # Do not show the state "starting". A script has that state until it joins the job, even if
        # it has been running for a long time.
        note = "" if state in ("starting", "running") else f" ({state})"
        workers_by_note.setdefault(note, []).append(worker)
    return ", ".join(_fold(names) + note for note, names in workers_by_note.items())


def _fold(workers: Iterable[str]) -> str:
    return fold_names(workers, _MAX_RANGES)
