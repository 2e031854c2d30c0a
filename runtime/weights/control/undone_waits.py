"""Decide which waits for a version a resume has undone.

A resumed trainer uses its versions a second time, and may need the engine to get there. So a wait
that was meant for the earlier trainer's version must end, and any other must go on.
"""

from __future__ import annotations

from collections.abc import Mapping

from runtime.base.weight_versions import PublicationId
from runtime.control.state_machine import Effect
from runtime.weights.control import replicas
from runtime.weights.control.messages import VersionWait, build_undone_error
from runtime.weights.control.publications import Resume
from runtime.weights.control.records import ReplicaRecord, Weights

_AllWeights = Mapping[str, Weights]


def select_ended(all_weights: _AllWeights, waits: list[VersionWait]) -> list[VersionWait]:
    """Return the waits that must end without their versions."""
    return [
        wait
        for wait in waits
        if _is_wait_undone(all_weights, wait) or _must_repeat_step(all_weights, wait)
    ]


def end_waits_of_replica(
    all_weights: _AllWeights, weights: Weights, replica: ReplicaRecord
) -> list[Effect]:
    """Drop each undone `min_version`. If a call or an item has named it, fail all ranks instead.

    The ranks cannot decide this alone, since only one may have taken the work or put the samples.
    """
    if replica.name not in weights.needs:
        return []
    waits = {worker: each.wait for worker, each in replica.arrivals.items() if each.wait}
    undone = {worker for worker, wait in waits.items() if _is_wait_undone(all_weights, wait)}
    for worker, wait in waits.items():
        if worker in undone and wait.is_from_work:
            error = build_undone_error(weights.name, wait.version)
            return replicas.fail_arrivals(weights, replica, error)

    if any(_must_repeat_step(all_weights, wait) for wait in waits.values()):
        undone |= {worker for worker, wait in waits.items() if wait.wants_next}
    if undone:
        replicas.drop_min_versions(weights, replica, undone)
    return []


def _is_wait_undone(all_weights: _AllWeights, wait: VersionWait) -> bool:
    """Return whether the version was chosen before a resume, and is undone by it."""
    resume = _find_resume_unless_reached(all_weights, wait.known.name, wait.version)
    if resume is None:
        return False
    # A version beyond these was still to come before the resume, so it is awaited.
    last_undone = max(resume.undone_version, wait.known.version + 1)
    return 0 < wait.known.number < resume.number and wait.version <= last_undone


def _must_repeat_step(all_weights: _AllWeights, wait: VersionWait) -> bool:
    """Return whether a loop's last items were dropped for another policy's undone weights.

    Policies resume one after the other. If the loop has made its items in between, the trainer
    still waits for those, and will not publish the next version.
    """
    resume = _find_resume_unless_reached(all_weights, wait.known.name, wait.version)
    if resume is None or resume.number != wait.known.number:
        return False
    return any(
        _is_publication_undone(all_weights, publication) for publication in wait.last_put_weights
    )


def _is_publication_undone(all_weights: _AllWeights, publication: PublicationId) -> bool:
    resume = _find_resume_unless_reached(all_weights, publication.name, publication.version)
    return resume is not None and resume.number > publication.number


def _find_resume_unless_reached(all_weights: _AllWeights, name: str, version: int) -> Resume | None:
    """Return the last resume of the weights `name`, unless they have reached `version` since."""
    if name not in all_weights:
        return None
    publications = all_weights[name].publications
    if publications.newest is None or publications.newest.version >= version:
        return None
    return publications.resume
