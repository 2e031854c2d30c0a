"""The order in which a job's workers are asked to stop. Functions on the `JobState`.

Drivers come first. The roles that serve them stay, so that a trainer can finish its step and save.
They are asked when all drivers have returned or ended, or when the time is up.
"""

from __future__ import annotations

from runtime.control.membership.state import Draining, JobState
from runtime.control.state_machine import Changed

_LEAST_GRACE_S = 2.0
"""Roles that serve have this long to end, even if the drivers have used up all the time."""


def stop_drivers(job: JobState, why: str, grace_s: float) -> None:
    """Ask the drivers to stop. `advance` asks the others."""
    job.draining = Draining(why, grace_s, deadline=job.now + grace_s)
    for role in job.roles.values():
        if role.drives:
            # One that has returned only stays for the consumers of its queues.
            working = [actor for actor in role.actors if not actor.returned]
            job.stop(role, why, grace_s, working)
    # Every agent is to know: its workers may have got the scheduler's signal, too.
    for node in range(len(job.nodes)):
        job.wake(node)


def advance(job: JobState) -> None:
    """Ask the remaining workers to stop if no driver needs them any more."""
    if job.draining is None:
        return
    if job.now >= job.draining.deadline or not _has_working_driver(job):
        stop_the_rest(job)


def stop_the_rest(job: JobState) -> None:
    """Ask all workers that still run to stop, in the time that the drivers have left."""
    draining = job.draining
    if draining is None:
        return
    job.draining = None
    job.out.append(Changed("stage"))
    least_s = min(_LEAST_GRACE_S, draining.grace_s)
    left_s = max(draining.grace_s - (job.now - job.stage_since), least_s)
    for role in job.roles.values():
        job.stop(role, draining.why, left_s, limit_s=draining.grace_s)


def _has_working_driver(job: JobState) -> bool:
    assert job.draining is not None
    if job.held and job.draining.awaits_program:
        return True
    drivers = (actor for role in job.roles.values() if role.drives for actor in role.actors)
    return any(actor.desired and not actor.returned for actor in drivers)
