"""Check that the senders of a model agree on who they are, and tell when they are done."""

from __future__ import annotations

from runtime.base.text.phrases import fold_names
from runtime.errors import Closed, MisuseError, PeerLostError, RuntimeFault, join_names
from runtime.weights.control.messages import AnnounceVersion
from runtime.weights.control.name_runs import expand_runs, includes_worker
from runtime.weights.control.records import Weights
from runtime.weights.control.roster import Roster


def check_announcement(
    weights: Weights, roster: Roster, worker: str, request: AnnounceVersion
) -> None:
    """Raise `MisuseError` unless `worker` may publish together with the senders that it names."""
    publications = weights.publications
    subject = f"weights {weights.name!r}"
    if request.senders == publications.runs and includes_worker(request.senders, worker):
        return

    named = expand_runs(request.senders)
    if worker not in named:
        raise MisuseError(
            f"{subject}: {worker} publishes, but only {fold_names(named)} should; "
            "add its rank to ranks=, or do not call publish() in it"
        )
    role = roster.workers[worker].role
    if len(set(named) & set(roster.roles[role])) < len(named):
        raise MisuseError(
            f"{subject}: the senders {join_names(list(named))} are not all different workers of "
            f"the role {role!r}; list each rank only once in ranks="
        )

    # Other senders can take the name over when the earlier ones are lost or have ended.
    active = [name for name in publications.senders if name not in publications.ended]
    rival = next((name for name in active if name != worker), None)
    if rival is None:
        return
    if role != publications.role:
        raise MisuseError(
            f"{subject} are published by the role {publications.role!r}, so {worker} cannot "
            "publish them; give its WeightSender another name, or close the other senders first. "
            "If both hold shards of one model, gather it with full_tensor(), and let one publish"
        )
    raise MisuseError(
        f"{subject}: the senders disagree on who publishes: {worker} names "
        f"{join_names(list(named))}, but {rival} names "
        f"{join_names(list(publications.workers))}; pass the same ranks= to each WeightSender"
    )


def build_error_if_over(weights: Weights, roster: Roster) -> RuntimeFault | None:
    """Return the error for those who wait for a further publication, if none can come."""
    publications = weights.publications
    subject = f"weights {weights.name!r}: no further version will come"
    last = "none was published"
    if publications.newest is not None:
        last = f"the last was version {publications.newest.version}"
        if not publications.are_copies_whole:
            last += ", which the senders no longer hold"

    if _have_senders_ended(weights, roster):
        senders = fold_names(publications.ended)
        error = Closed(f"{subject}, since {senders} stopped publishing; {last}")
        error.ends_service = True
        # One sender is enough, since all have to publish again.
        name = next(iter(publications.ended))
        error.closed_by = [roster.workers[name].peer if name in roster.workers else name]
        return error
    gone = find_gone_sender(weights, roster)
    if gone is None:
        return None
    cause = roster.find_final_cause(gone) or ""
    reason = f"{subject}, since the sender {gone} is gone for good ({cause}); {last}"
    return PeerLostError(reason, gone, publications.role, cause=cause)


def find_gone_sender(weights: Weights, roster: Roster) -> str | None:
    """Return a sender that has ended and will not start again, if there is one."""
    publications = weights.publications
    if len(publications.senders) == len(publications.workers):
        return None
    if publications.role not in roster.roles:
        return publications.workers[0]
    if not roster.gone:
        return None
    for worker in publications.workers:
        # Ignore a rank that was removed from its role, since the role goes on with another size.
        if worker in roster.workers and roster.workers[worker].gone:
            return worker
    return None


def _have_senders_ended(weights: Weights, roster: Roster) -> bool:
    """Return whether a sender has ended without which no set can become full."""
    publications = weights.publications
    if not publications.ended:
        return False
    if publications.workers:
        has_lost_ranks = any(worker not in roster.workers for worker in publications.workers)
        if has_lost_ranks and publications.role in roster.roles:
            return False  # The role has started again with fewer ranks.
        have_all_ended = all(worker in publications.ended for worker in publications.workers)
        next_number = publications.settled_number + 1
        return have_all_ended or publications.find_ended_sender(next_number) is not None

    # No sender has announced which workers publish, so any worker of the role still might.
    roles = {roster.workers[name].role for name in publications.ended if name in roster.workers}
    candidates = [worker for role in roles for worker in roster.roles[role]]
    return all(worker in publications.ended or roster.workers[worker].gone for worker in candidates)
