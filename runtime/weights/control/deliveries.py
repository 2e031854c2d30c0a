"""Hold senders that wait for a delivery, until each replica has the publication or has failed.

A trainer must go on when an engine does not. So a worker that has died in the lifetime of the
senders counts as failed until its next process begins an update. Workers that have simply not come
yet are waited for, also after a restart of the senders themselves.
"""

from __future__ import annotations

from runtime.control.packing import pack
from runtime.control.state_machine import CallId, Effect, Reply
from runtime.errors import MisuseError, join_names
from runtime.weights.control import senders
from runtime.weights.control.messages import ReplicaDelivery, WaitForDelivery
from runtime.weights.control.records import DeliveryWait, ReplicaRecord, Weights
from runtime.weights.control.roster import Roster

MAX_FAILED_ATTEMPTS = 3
"""After this many failures in a row, senders stop waiting for a replica. It goes on trying."""


def add_wait(
    weights: Weights, roster: Roster, worker: str, request: WaitForDelivery, call: CallId
) -> None:
    """Record a sender's wait. Senders that wait for the same thing share one `DeliveryWait`."""
    for role in request.roles:
        if role not in roster.roles:
            raise MisuseError(
                f"weights {weights.name!r}: wait= names the role {role!r}, "
                f"but the job has {join_names(sorted(roster.roles))}"
            )
    sender = weights.publications.senders.get(worker)
    if sender is None:
        raise MisuseError(
            f"weights {weights.name!r}: {worker} cannot wait for a delivery, since it has "
            "published no version yet"
        )
    join_wait(weights, DeliveryWait(sender.set_number, sender.version, request.roles), call)


def join_wait(weights: Weights, wait: DeliveryWait, call: CallId) -> None:
    """Add `call` to the recorded wait that equals `wait`, or else record `wait` with it."""
    for delivery in weights.deliveries:
        if delivery.set_number == wait.set_number and delivery.roles == wait.roles:
            delivery.calls.append(call)
            return
    wait.calls.append(call)
    weights.deliveries.append(wait)


def remove_waits(weights: Weights, peer: str, number: int | None = None) -> None:
    """Forget the waits of a process, or only that whose request has this number."""
    for delivery in weights.deliveries:
        delivery.calls = [
            call for call in delivery.calls if call.client != peer or number not in (None, call.id)
        ]
    weights.deliveries = [delivery for delivery in weights.deliveries if delivery.calls]


def answer_finished(weights: Weights, roster: Roster) -> list[Effect]:
    """Answer the senders whose deliveries wait for nobody any more."""
    effects: list[Effect] = []
    for delivery in list(weights.deliveries):
        progress = DeliveryProgress(weights, roster, delivery)
        if not delivery.roles:
            failure = "" if progress.is_published else progress.senders_failure
            if progress.is_published or failure:
                weights.deliveries.remove(delivery)
                effects += [Reply(call, failure) for call in delivery.calls]
            continue
        while delivery.awaited and not progress.is_awaited(delivery.awaited[-1]):
            delivery.awaited.pop()
        if not delivery.awaited:
            # Check all workers once more before answering. Some may have been added or have come
            # back since the list was made.
            delivery.awaited = progress.list_awaited()
        if not delivery.awaited:
            weights.deliveries.remove(delivery)
            outcomes = pack(progress.list_outcomes())
            effects += [Reply(call, outcomes) for call in delivery.calls]
    return effects


class DeliveryProgress:
    """How far a delivery has got at this moment."""

    def __init__(self, weights: Weights, roster: Roster, delivery: DeliveryWait) -> None:
        self._weights = weights
        self._roster = roster
        self._delivery = delivery
        newest = weights.publications.newest
        self.is_published = newest is not None and newest.number >= delivery.set_number
        self.senders_failure = self._find_senders_failure()
        self._outcome_by_replica: dict[str, ReplicaDelivery | None] = {}

    def is_awaited(self, worker: str) -> bool:
        """Return whether a worker lacks the publication, and can be expected to get it."""
        return self._find_outcome(worker) is None

    def list_awaited(self) -> list[str]:
        """Return the workers that the delivery still waits for."""
        return [worker for worker in self._list_workers() if self.is_awaited(worker)]

    def list_outcomes(self) -> list[ReplicaDelivery]:
        """Return what has become of the publication at each replica that is not awaited."""
        outcomes = {}
        for worker in self._list_workers():
            outcome = self._find_outcome(worker)
            if outcome is not None:
                outcomes[outcome.workers[0]] = outcome
        return list(outcomes.values())

    def _list_workers(self) -> list[str]:
        roles = self._delivery.roles
        return [worker for role in roles for worker in self._roster.roles.get(role, [])]

    def _find_outcome(self, worker: str) -> ReplicaDelivery | None:
        replica = self._weights.find_receiving_replica(worker)
        if replica is None:
            failure = self._find_absence(worker) or self.senders_failure
            return ReplicaDelivery((worker,), failure=failure) if failure else None
        if replica.name not in self._outcome_by_replica:
            self._outcome_by_replica[replica.name] = self._judge_replica(replica)
        outcome = self._outcome_by_replica[replica.name]
        if outcome is not None and worker in self._weights.delegates:
            # This worker receives through the processes of its engine. Report the outcome under the
            # worker's own name, since the sender does not know those processes.
            return ReplicaDelivery((worker,), outcome.received_bytes, outcome.failure)
        return outcome

    def _judge_replica(self, replica: ReplicaRecord) -> ReplicaDelivery | None:
        if replica.publication >= self._delivery.set_number:
            return ReplicaDelivery(replica.workers, replica.received_bytes)
        failure = self._find_replica_failure(replica)
        return ReplicaDelivery(replica.workers, failure=failure) if failure else None

    def _find_replica_failure(self, replica: ReplicaRecord) -> str:
        """Return why a replica that lacks the publication is not waited for, or "" if it is."""
        for worker in replica.workers:
            absence = self._find_absence(worker)
            if absence:
                return absence
        if replica.trouble:
            return replica.trouble
        if replica.failure_count >= MAX_FAILED_ATTEMPTS and replica.last_failure is not None:
            reason = replica.last_failure.report.reason
            return f"{replica.failure_count} attempts have failed, the last with: {reason}"

        attempt = self._weights.attempts.get(replica.name)
        if attempt is not None and attempt.publication >= self._delivery.set_number:
            return ""
        if replica.declined_publication == self._delivery.set_number:
            # The replica will not fetch this version, and the senders publish no newer one while
            # they wait. So count it as failed.
            return (
                f"version {self._delivery.version} is lower than the min_version that this worker "
                "waits for"
            )
        return self.senders_failure

    def _find_absence(self, worker: str) -> str:
        """Return why a worker cannot be expected to call `update`, or "" if it can."""
        absence = self._weights.deaths.get(worker) or self._weights.dropouts.get(worker)
        if absence:
            return absence
        member = self._roster.workers.get(worker)
        if member is not None and member.is_missing:
            return f"{worker} has no host ({member.cause})"
        cause = self._roster.find_final_cause(worker)
        return "" if cause is None else f"{worker} is gone for good ({cause})"

    def _find_senders_failure(self) -> str:
        """Return why the senders cannot supply the publication, or "" if they can or will."""
        publications = self._weights.publications
        number = self._delivery.set_number
        version = self._delivery.version
        if self.is_published:
            if publications.are_copies_whole:
                return ""
            return f"not all senders hold version {version} any more"
        if number <= publications.settled_number:
            return f"a sender was lost before all had published version {version}"
        if publications.forgotten is not None and number <= publications.forgotten.last_number:
            return f"other senders are many versions ahead of version {version}"

        quitter = publications.find_ended_sender(number)
        quitter = quitter or senders.find_gone_sender(self._weights, self._roster)
        if quitter is not None:
            return f"{quitter} has ended without publishing version {version}"
        return ""
