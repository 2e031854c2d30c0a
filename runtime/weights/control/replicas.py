"""Gather the ranks of each replica when they begin an update, and let them go when they leave."""

from __future__ import annotations

from runtime.control.state_machine import CallId, Effect, Fail
from runtime.errors import MisuseError, PeerLostError, join_names
from runtime.weights.control import attempts
from runtime.weights.control.messages import AttemptReport, BeginUpdate
from runtime.weights.control.records import ArrivedRank, Need, ReplicaRecord, Weights
from runtime.weights.control.roster import Roster
from runtime.weights.control.sender_lists import digest_texts

# -- arriving -------------------------------------------------------------------------------------


def check_arrival(weights: Weights, roster: Roster, worker: str, request: BeginUpdate) -> None:
    """Raise `MisuseError` if a `BeginUpdate` is wrong, whatever the other ranks say."""
    replica = weights.find_replica(worker)
    if replica is not None and worker in replica.arrivals:
        raise MisuseError(
            f"weights {weights.name!r}: {worker} is in update() already; "
            "let that call end before the next begins"
        )
    if replica is not None and replica.workers == request.replica:
        return

    subject = f"weights {weights.name!r}: the replica {join_names(list(request.replica))}"
    if request.replica.count(worker) != 1 or len(set(request.replica)) < len(request.replica):
        raise MisuseError(
            f"{subject} is not valid for {worker}; replica= must name each rank once, including "
            "the caller"
        )
    unknown = [name for name in request.replica if name not in roster.workers]
    if unknown:
        raise MisuseError(
            f"{subject} has workers that the job lacks: {join_names(unknown)}; replica= takes "
            "ranks of this worker's role, or names such as 'rollout-0'"
        )


def handle_arrival(
    weights: Weights, roster: Roster, worker: str, request: BeginUpdate, call: CallId
) -> list[Effect]:
    """Record a rank's `BeginUpdate`. If it is the last of a replica, record what that needs."""
    effects: list[Effect] = []
    replica = weights.find_replica(worker)
    if replica is None or replica.workers != request.replica:
        overlapping = _list_overlapping_replicas(weights, request.replica)
        for other in overlapping:
            if any(receiver != worker for receiver in other.receivers):
                return _refuse_disagreement(weights, other, worker, request, call)
        for other in overlapping:
            effects += _remove_replica(weights, other)
        replica = _add_replica(weights, request.replica)

    restart = AttemptReport("retry", f"{worker} has begun another update")
    effects += attempts.fail_attempt(weights, replica, restart)
    weights.deaths.pop(worker, None)
    weights.dropouts.pop(worker, None)
    _record_delegate(weights, worker, request.on_behalf_of)
    replica.receivers[worker] = None
    replica.stall_timeout_s = request.stall_timeout_s
    held = 0 if request.held_version is None else request.held
    if held != replica.publication:
        replica.publication = 0
        replica.shared = ()

    is_first = not replica.arrivals
    replica.arrivals[worker] = ArrivedRank(
        call=call,
        receiver=request.receiver,
        layout_digest=request.layout_digest,
        held=held,
        held_version=request.held_version,
        min_version=request.min_version,
        known_senders=request.known_senders,
        may_follow=request.may_follow,
        wait=request.wait,
    )
    if len(replica.arrivals) == len(replica.workers):
        _record_need(weights, replica)
    elif is_first:
        effects += fail_if_rank_is_gone(weights, roster, replica)
    return effects


def _record_delegate(weights: Weights, worker: str, on_behalf_of: str) -> None:
    """Record for whom `worker` receives. An earlier process of its name may have served another."""
    weights.delegates = {
        owner: delegate
        for owner, delegate in weights.delegates.items()
        if worker not in (owner, delegate)
    }
    if on_behalf_of:
        weights.delegates[on_behalf_of] = worker
        weights.deaths.pop(on_behalf_of, None)


def _record_need(weights: Weights, replica: ReplicaRecord) -> None:
    """Combine what all ranks have and ask for."""
    arrivals = [replica.arrivals[worker] for worker in replica.workers]
    weights.stall_times.pop(replica.name, None)
    replica.trouble = ""
    replica.declined_publication = 0

    layouts = digest_texts(arrival.layout_digest for arrival in arrivals)
    if layouts != replica.layouts:
        replica.layouts = layouts
        replica.shared = ()

    min_versions = [arrival.min_version for arrival in arrivals if arrival.min_version is not None]
    need = Need(
        hosts=tuple(arrival.receiver.host for arrival in arrivals),
        min_version=max(min_versions, default=None),
        may_follow=all(arrival.may_follow for arrival in arrivals),
    )
    first = arrivals[0]
    if first.held and all(arrival.held == first.held for arrival in arrivals):
        replica.publication = first.held
        replica.version = first.held_version
        need.may_keep = first.held_version is not None and need.accepts(first.held_version)
    weights.needs[replica.name] = need


def drop_min_versions(weights: Weights, replica: ReplicaRecord, workers: set[str]) -> None:
    """Let these ranks take any version. All ranks of the replica must have arrived."""
    for worker in workers:
        replica.arrivals[worker].min_version = None
        replica.arrivals[worker].wait = None
    _record_need(weights, replica)


def _list_overlapping_replicas(weights: Weights, workers: tuple[str, ...]) -> list[ReplicaRecord]:
    """Return the known replicas that have any of these workers."""
    known_workers = [worker for worker in workers if worker in weights.replica_by_worker]
    names = dict.fromkeys(weights.replica_by_worker[worker] for worker in known_workers)
    return [weights.replicas[name] for name in names]


def _refuse_disagreement(
    weights: Weights, other: ReplicaRecord, worker: str, request: BeginUpdate, call: CallId
) -> list[Effect]:
    """Fail a rank that names another replica than its fellows do, and those of them that wait."""
    fellow = next(receiver for receiver in other.receivers if receiver != worker)
    error = MisuseError(
        f"weights {weights.name!r}: the ranks disagree on their replica: {worker} names "
        f"{join_names(list(request.replica))}, but {fellow} names "
        f"{join_names(list(other.workers))}; pass the same replica= in all ranks of a replica, "
        "and close all their receivers before you regroup them"
    )
    for refused in (worker, *other.arrivals):
        weights.dropouts[refused] = f"{refused} was refused: {error}"
    return [Fail(call, error), *fail_arrivals(weights, other, error)]


def _add_replica(weights: Weights, workers: tuple[str, ...]) -> ReplicaRecord:
    replica = ReplicaRecord(workers, first_turn=weights.turn_count)
    weights.turn_count += len(workers)
    weights.replicas[replica.name] = replica
    weights.replica_by_worker |= dict.fromkeys(workers, replica.name)
    return replica


# -- leaving --------------------------------------------------------------------------------------


def withdraw_arrival(weights: Weights, replica: ReplicaRecord, worker: str) -> None:
    """Forget a rank's `BeginUpdate`, if it waits in one. The other ranks wait for its next."""
    replica.arrivals.pop(worker, None)
    weights.needs.pop(replica.name, None)


def fail_arrivals(weights: Weights, replica: ReplicaRecord, error: Exception) -> list[Effect]:
    """Answer each `BeginUpdate` of a replica with an error."""
    effects: list[Effect] = [Fail(arrival.call, error) for arrival in replica.arrivals.values()]
    replica.arrivals = {}
    weights.needs.pop(replica.name, None)
    return effects


def fail_if_rank_is_gone(weights: Weights, roster: Roster, replica: ReplicaRecord) -> list[Effect]:
    """Fail the ranks that wait for a rank of their replica which will never come."""
    if not replica.arrivals:
        return []
    for worker in replica.workers:
        cause = roster.find_final_cause(worker)
        if cause is not None:
            reason = (
                f"weights {weights.name!r} cannot be updated: {worker}, a rank of this replica, "
                f"is gone for good ({cause})"
            )
            return fail_arrivals(weights, replica, PeerLostError(reason, worker, cause=cause))
    return []


def remove_receiver(
    weights: Weights, replica: ReplicaRecord, worker: str, reason: str
) -> list[Effect]:
    """Forget a rank that has closed its receiver or is lost. Its own requests get no answer."""
    if worker not in replica.receivers:
        return []
    del replica.receivers[worker]
    replica.shared = ()
    replica.failure_count = 0
    replica.trouble = ""
    weights.stall_times.pop(replica.name, None)
    withdraw_arrival(weights, replica, worker)
    return attempts.abandon_attempt(weights, replica, worker, reason)


def forget_if_unused(weights: Weights, roster: Roster, replica: ReplicaRecord) -> None:
    """Forget a replica that has no receivers, and workers that the job has no longer."""
    if not replica.receivers and any(worker not in roster.workers for worker in replica.workers):
        _remove_replica(weights, replica)


def _remove_replica(weights: Weights, replica: ReplicaRecord) -> list[Effect]:
    regrouping = AttemptReport("retry", "the replica has other ranks now")
    effects = attempts.fail_attempt(weights, replica, regrouping)
    weights.stall_times.pop(replica.name, None)
    del weights.replicas[replica.name]
    for worker in replica.workers:
        del weights.replica_by_worker[worker]
    return effects
