"""Ask a job's workers to stop, in an order that lets them save.

Drivers come first. The roles that serve them stay, so that a trainer can finish its step and save.
Those roles are asked when all drivers have returned or ended, or when the time is up.

A job that has failed asks all workers at once. A host that leaves by itself keeps the same order
among its own workers.
"""

from __future__ import annotations

from runtime.control.membership.state import Draining, JobState

_MIN_GRACE_S = 2.0
"""How many seconds the roles that only answer calls have to end, even if the drivers have used up
the grace period.
"""


def stop_drivers(job: JobState, why: str, grace_s: float) -> None:
    """Ask the drivers to stop. `stop_remaining_workers` asks the other workers later."""
    job.draining = Draining(why, grace_s, deadline=job.now + grace_s)
    for role in job.roles.values():
        if role.drives:
            # Skip the drivers that have returned. They stay only to serve the consumers of their
            # queues, and are stopped later with the other workers.
            working = [actor for actor in role.actors if not actor.returned]
            job.ask_to_stop(role, why, grace_s, working)
    # Tell every agent of the stop, also those without drivers, since their workers may have got the
    # scheduler's signal too.
    job.wake_all_agents()


def stop_remaining_workers_if_unneeded(job: JobState) -> None:
    """Ask the remaining workers to stop if no driver needs them any more, or the time is up."""
    if job.draining is None:
        return
    if job.now >= job.draining.deadline or not _has_working_driver(job):
        stop_remaining_workers(job)


def stop_remaining_workers(job: JobState) -> None:
    """Ask all workers that still run to stop, within what the drivers have left of the grace
    period.
    """
    draining = job.draining
    if draining is None:
        return
    job.draining = None
    job.mark_stage_changed()

    used_s = job.now - job.stage_since
    least_s = min(_MIN_GRACE_S, draining.grace_s)
    left_s = max(draining.grace_s - used_s, least_s)
    for role in job.roles.values():
        job.ask_to_stop(role, draining.why, left_s, limit_s=draining.grace_s)


def _has_working_driver(job: JobState) -> bool:
    """Return whether a driver, or the program that holds the job, may still need other roles."""
    assert job.draining is not None
    if job.held and (job.draining.awaits_program or job.is_owner_checking):
        return True
    for role in job.roles.values():
        if role.drives and any(actor.desired and not actor.returned for actor in role.actors):
            return True
    return False
