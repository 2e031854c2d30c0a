"""Tell the user about workers that have ended well, though they were meant to outlast the drivers.

Such a worker may have done its work, so it is not restarted. But it may also be a server without
`ready`, for which the drivers now wait in vain. The notice comes a little later, since workers
often end together with the job.
"""

from __future__ import annotations

from runtime.base.text.phrases import fold_names
from runtime.control.membership.records import Actor
from runtime.control.membership.state import JobState

_NOTICE_DELAY_S = 2.0
_MAX_NAME_RANGES = 4


def record_early_end(job: JobState, actor: Actor) -> None:
    """Note that a worker which is no driver has exited with code 0 while the job runs."""
    if actor.closed_by:
        # The worker has found its queue or its source of weights closed, so its end is expected.
        return
    if not job.early_ends:
        job.early_ends_deadline = job.now + _NOTICE_DELAY_S
    job.early_ends.append(actor.name)


def announce_early_ends(job: JobState) -> None:
    """Name the recorded workers once their delay is over, or at once if the job has failed."""
    if job.early_ends_deadline is None:
        return
    if job.stage == "running" and job.now < job.early_ends_deadline:
        return
    if job.code is None:
        names = fold_names(job.early_ends, _MAX_NAME_RANGES)
        job.notify_user(
            f"{names} ended with exit code 0 before the drivers, and will not start again; "
            'a server is restarted if its role has restart, and ready = "/health" or "tcp"'
        )
    job.early_ends = []
    job.early_ends_deadline = None
