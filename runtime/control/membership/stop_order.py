"""Ask a job's workers to stop, in an order that lets them save.

Drivers come first. The roles that serve them stay, so that a trainer can finish its step and save.
Those roles are asked when all drivers have returned or ended, or when the time is up.

In a job that succeeds, the services first *drain*: while all of them still serve, each waits for
the work that it has handed over (`control/service_drain.py`). That work may make its callee
hand over more. So there is one round for each role of services, which is as long as such a chain
can be unless it comes back to a role. Rounds that went on until nothing is open would not end
beside endless loops.

A service may also hand over work when it is stopped, as in `teardown`. So such services are stopped
before the roles that they use, and the remaining ones then drain again.

A job that has failed asks all workers at once. A host that leaves by itself keeps the same order
among its own workers.
"""

from __future__ import annotations

from runtime.control.membership.messages import ReportDrained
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
    services = _list_services_to_drain(job)
    role_count = len({actor.role for actor in services})
    if draining.last_round is None:
        # Count the roles only once. A service that ends meanwhile may have handed over work,
        # which still needs its round.
        draining.last_round = draining.round + role_count
    if services and draining.round < draining.last_round:
        draining.round += 1
        draining.busy_services = dict.fromkeys(actor.name for actor in services)
        job.mark_stage_changed()
        return
    first_roles = _choose_roles_to_stop_first(services)
    if 0 < len(first_roles) < role_count:
        _stop_services(job, draining, [actor for actor in services if actor.role in first_roles])
    else:
        stop_remaining_workers(job)


def _list_services_to_drain(job: JobState) -> list[Actor]:
    if job.code != 0:
        return []
    return [
        actor
        for actor in job.iter_actors()
        if actor.drains and actor.live and actor.desired == "run"
        if job.roles[actor.role].temporary is None
    ]


def _choose_roles_to_stop_first(services: list[Actor]) -> set[str]:
    """Return the roles that clean up, or that use such a role, and that no other role needs.

    Roles that use each other are stopped together. A role that only answers calls stays to the
    last if it can, since a clean-up may be the first to call it.
    """
    needs = {actor.role: {actor.role} for actor in services}
    for actor in services:
        needs[actor.role].update(needs.keys() & actor.used_roles)
    # Add what each role needs by way of others (Warshall's algorithm).
    for middle, needed_by_middle in needs.items():
        for needed in needs.values():
            if middle in needed:
                needed.update(needed_by_middle)

    cleaning_roles = {actor.role for actor in services if actor.cleans_up}
    return {
        role
        for role, needed in needs.items()
        if needed & cleaning_roles
        if all(user in needed for user in needs if role in needs[user])
    }


def _stop_services(job: JobState, draining: Draining, services: list[Actor]) -> None:
    """Stop some of the services, and wait for their clean-up while the others still serve."""
    draining.last_round = None
    draining.busy_services = dict.fromkeys(actor.name for actor in services)
    # Leave the others their full time, even if these services use up theirs.
    draining.deadline = job.now + 2 * draining.grace_s
    for actor in services:
        job.ask_to_stop(job.roles[actor.role], draining.why, draining.grace_s, [actor])


def record_end_wait(job: JobState, actor: Actor, awaited: str) -> None:
    """Record what a process waits for at its end. A service that drains thereby gets more time."""
    actor.end_wait = awaited
    draining = job.draining
    if draining is not None and actor.name in draining.busy_services:
        draining.deadline = job.now + max(draining.grace_s, _MIN_REPORT_TIMEOUT_S)
        job.wake_agent(actor.node)  # The agent tells the launcher that the end takes longer.


def record_awaited_readers(job: JobState, names: list[str]) -> None:
    for actor in filter(None, map(job.find_actor, names)):
        actor.is_awaited_reader |= actor.desired == "run"


def record_drained(job: JobState, actor: Actor, report: ReportDrained) -> None:
    """Record that a service has finished its round, and fail the job if work of it is lost."""
    actor.end_wait = ""
    actor.used_roles = report.used_roles
    actor.cleans_up = report.cleans_up
    if job.draining is not None:
        job.draining.busy_services.pop(actor.name, None)
    if report.loss:
        _fail_for_lost_work(job, actor, report.loss)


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
