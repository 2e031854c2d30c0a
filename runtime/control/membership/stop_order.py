"""Ask a job's workers to stop, in an order that lets them save.

Drivers come first. The roles that serve them stay, so that a trainer can finish its step and save.
Those roles are asked when all drivers have returned or ended, or when the time is up.

In a job that succeeds, the services first *drain*: while all of them still serve, each waits for
the work that it has handed over (`control/service_drain.py`). That work may make its callee
hand over more. So there is one round for each role of services, which is as long as such a chain
can be unless it comes back to a role. Rounds that went on until nothing is open would not end
beside endless loops.

A job that has failed asks all workers at once. A host that leaves by itself keeps the same order
among its own workers.
"""

from __future__ import annotations

from runtime.control.membership.records import Actor
from runtime.control.membership.state import Draining, JobState

_MIN_GRACE_S = 2.0
"""How many seconds the roles that only answer calls have to end, even if the drivers have used up
the grace period.
"""
_MIN_REPORT_TIMEOUT_S = 10.0
"""How long a service that drains may be silent, however short the grace period is."""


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
    """Ask the remaining workers to stop if nobody needs them any more, or the time is up."""
    draining = job.draining
    if draining is None:
        return
    if job.now >= draining.deadline:
        _fail_for_silent_services(job, draining)
        stop_remaining_workers(job)
        return
    if draining.busy_services or _has_working_driver(job):
        return
    if not _begin_round(job, draining):
        stop_remaining_workers(job)


def _begin_round(job: JobState, draining: Draining) -> bool:
    """Ask the services to drain once more. Return False if no further round is needed."""
    if job.code != 0:
        return False
    services = [
        actor
        for actor in job.iter_actors()
        if actor.drains and actor.live and actor.desired == "run"
        if job.roles[actor.role].temporary is None
    ]
    if draining.round >= len({actor.role for actor in services}):
        return False
    draining.round += 1
    draining.busy_services = dict.fromkeys(actor.name for actor in services)
    job.mark_stage_changed()
    return True


def record_end_wait(job: JobState, actor: Actor, awaited: str) -> None:
    """Record what a process waits for at its end. A service that drains thereby gets more time."""
    actor.end_wait = awaited
    draining = job.draining
    if draining is not None and actor.name in draining.busy_services:
        draining.deadline = job.now + max(draining.grace_s, _MIN_REPORT_TIMEOUT_S)
        job.wake_agent(actor.node)  # The agent tells the launcher that the end takes longer.


def record_drained(job: JobState, actor: Actor, loss: str) -> None:
    """Record that a service has finished its round, and fail the job if work of it is lost."""
    actor.end_wait = ""
    if job.draining is not None:
        job.draining.busy_services.pop(actor.name, None)
    if loss:
        _fail_for_lost_work(job, actor, loss)


def _fail_for_silent_services(job: JobState, draining: Draining) -> None:
    """Fail the job for the services that have had work left when they were last heard."""
    for actor in job.iter_actors():
        if actor.name in draining.busy_services and actor.end_wait:
            _fail_for_lost_work(job, actor, f"the job's end has cut off {actor.end_wait}")


def _fail_for_lost_work(job: JobState, service: Actor, loss: str) -> None:
    job.notify_user(f"{service.name}: {loss}")
    if job.code == 0:
        job.code = 1
        job.reason = f"has lost work of {service.name}"


def stop_remaining_workers(job: JobState) -> None:
    """Ask all workers that still run to stop, within what the drivers have left of the grace
    period.
    """
    draining = job.draining
    if draining is None:
        return
    job.draining = None
    job.mark_stage_changed()

    left_s = max(draining.deadline - job.now, _MIN_GRACE_S)
    left_s = min(left_s, draining.grace_s)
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
