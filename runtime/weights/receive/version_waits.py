"""Work out what a program means by a `min_version`, so that a resume can end the right waits.

A resumed trainer uses its versions a second time. A wait for the earlier trainer's version differs
from one for the resumed trainer's in what the program knew when it chose the number.
"""

from __future__ import annotations

from runtime.base import weight_versions
from runtime.base.weight_versions import PublicationId
from runtime.base.work_origins import WorkOrigin
from runtime.weights.control.messages import VersionWait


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
        used = tuple(weight_versions.last_put_weights)
        last_put_weights = used if last in used else ()
        return VersionWait(version, last, wants_next=True, last_put_weights=last_put_weights)
    return VersionWait(version, accepted if origin is None else max(accepted, origin.publication))
