"""Decide whether a wait for a version is meant for one that a resume has undone.

A resumed trainer uses its versions a second time, and may need the engine to get there. So a wait
that was meant for the earlier trainer's version must end, and any other must go on. They differ in
what the program knew when it chose the number.
"""

from __future__ import annotations

from runtime.base import weight_versions
from runtime.base.weight_versions import PublicationId
from runtime.base.work_origins import WorkOrigin
from runtime.control.public import ask_sync
from runtime.weights.control.messages import GetResume, Resume, VersionWait


def interpret_wait(
    version: int, last: PublicationId, accepted: PublicationId, origin: WorkOrigin | None
) -> VersionWait:
    """Return what a wait for `version` means, in the work that has this `origin`.

    The waiting code has got `last` from the receiver. `accepted` is the last publication that was
    what some call had asked for.
    """
    if origin is not None:
        # A trainer may hand out its next step before it publishes that.
        may_be_ahead = origin.is_published and origin.unserved_count > 0
        last_named = origin.publication.version + (1 if may_be_ahead else 0)
        if version <= last_named:
            return VersionWait(version, origin.publication, is_from_work=True)
    if version == last.version + 1:
        return VersionWait(version, last, wants_next=True)
    return VersionWait(version, accepted if origin is None else max(accepted, origin.publication))


def has_to_repeat_round(wait: VersionWait, resume: Resume) -> bool:
    """Return whether a loop's last items were dropped for another policy's undone weights.

    Policies resume one after the other. If the loop has made its items in between, the trainer
    still waits for those, and will not publish the next version.
    """
    used = weight_versions.last_put_weights.copy()
    has_put_since_resume = wait.known.number == resume.number and wait.known in used
    return wait.wants_next and has_put_since_resume and any(map(_is_undone, used))


def _is_undone(publication: PublicationId) -> bool:
    resume = ask_sync(GetResume(publication.name, publication.version))
    return resume is not None and resume.number > publication.number
