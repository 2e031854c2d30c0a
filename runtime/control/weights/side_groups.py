"""Name the side groups of an attempt: one for each host of the replica that needs one."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from runtime.control.weights.messages import Participant, SideGroupSpec
from runtime.control.weights.records import AttemptRecord, PinnedRank, ReplicaRecord, Weights

_GROUPS_KEPT_PER_RANK = 16
"""How many of a replica's latest side groups can be used again, for each of its ranks."""


def assign_groups(
    weights: Weights, replica: ReplicaRecord, attempt: AttemptRecord
) -> dict[str, SideGroupSpec]:
    """Return the side group of each worker that needs one. All ranks must have their pins."""
    receivers_by_host: dict[str, dict[str, Participant]] = {}
    for worker, receiver in zip(replica.workers, attempt.receivers, strict=True):
        if attempt.pinned[worker].group_sources:
            receivers_by_host.setdefault(receiver.host, {})[worker] = receiver

    group_by_worker: dict[str, SideGroupSpec] = {}
    for index, receivers in enumerate(receivers_by_host.values()):
        ranks = [attempt.pinned[worker] for worker in receivers]
        members = _list_members(attempt, receivers.values(), ranks)
        members_digest = digest_texts(repr(member) for member in members)
        group_id = _find_open_group(replica, ranks, members_digest)
        if group_id is None:
            group_id = f"weights/{weights.name}/{attempt.number}.{index}"
        _remember_group(replica, group_id, members_digest)
        group_by_worker |= dict.fromkeys(receivers, SideGroupSpec(group_id, members))
    return group_by_worker


def digest_texts(texts: Iterable[str]) -> str:
    """Return a short text that is equal for equal sequences of texts."""
    return hashlib.blake2b(repr(list(texts)).encode(), digest_size=16).hexdigest()


def _list_members(
    attempt: AttemptRecord, receivers: Iterable[Participant], ranks: list[PinnedRank]
) -> tuple[Participant, ...]:
    """Return the receivers of one host, and then their sources. A process may be both."""
    needed_peers = {peer for rank in ranks for peer in rank.group_sources}
    members = {receiver.peer: receiver for receiver in receivers}
    for source in attempt.sources:
        if source.participant.peer in needed_peers:
            members.setdefault(source.participant.peer, source.participant)
    return tuple(members.values())


def _find_open_group(
    replica: ReplicaRecord, ranks: list[PinnedRank], members_digest: str
) -> str | None:
    """Return the id of a group that all these ranks have open, if it has the needed members."""
    group_id = ranks[0].open_group
    if any(rank.open_group != group_id for rank in ranks):
        return None
    return group_id if replica.groups.get(group_id) == members_digest else None


def _remember_group(replica: ReplicaRecord, group_id: str, members_digest: str) -> None:
    """Record a group as the one that was used last, and forget the longest unused if need be."""
    replica.groups.pop(group_id, None)
    replica.groups[group_id] = members_digest
    if len(replica.groups) > _GROUPS_KEPT_PER_RANK * len(replica.workers):
        del replica.groups[next(iter(replica.groups))]
