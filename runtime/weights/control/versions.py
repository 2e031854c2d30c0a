"""Tell a job's status which version each replica has, and how far that is behind the newest."""

from __future__ import annotations

from runtime.control.summaries import ReplicaStatus, WeightsStatus
from runtime.weights.control.publications import Publication
from runtime.weights.control.records import ReplicaRecord, Weights


def summarize_versions(weights: Weights) -> WeightsStatus:
    """Return the newest version, and that of each replica in which some rank has a receiver."""
    newest = weights.publications.newest
    owner_by_delegate = {delegate: owner for owner, delegate in weights.delegates.items()}
    replicas = []
    for replica in weights.replicas.values():
        if not replica.receivers:
            continue
        # Show the worker that has started an engine, since users do not know the engine's own
        # processes.
        owners = [owner_by_delegate[name] for name in replica.workers if name in owner_by_delegate]
        version, lag = _find_version_and_lag(replica, newest)
        replicas.append(ReplicaStatus(tuple(owners) or replica.workers, version, lag))
    return WeightsStatus(weights.name, None if newest is None else newest.version, tuple(replicas))


def _find_version_and_lag(
    replica: ReplicaRecord, newest: Publication | None
) -> tuple[int | None, int | None]:
    has_all_ranks = len(replica.receivers) == len(replica.workers)
    if newest is None or replica.version is None or not replica.publication or not has_all_ranks:
        return None, None
    if replica.publication == newest.number:
        return replica.version, 0
    lag = newest.version - replica.version
    return replica.version, lag if lag > 0 else None
