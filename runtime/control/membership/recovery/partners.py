"""Restart the roles together that `together_with` links, since their state lies on both sides.

Each such role is a gang. When one of them begins to restart, for whatever reason, its partners are
stopped. As at the job's stop, those that serve a healthy driver stay until it has ended. None
starts before all their old processes have ended, and only the first failure uses up a restart. From
there on each starts by itself, as soon as it has its hosts and its servers. So a role without a
host blocks no other.
"""

from __future__ import annotations

from runtime.control.failures import find_first_failure
from runtime.control.membership.records import Role
from runtime.control.membership.recovery import restart
from runtime.control.membership.state import JobState


def stop_partners_of_restarting_roles(job: JobState) -> set[str]:
    """Stop the partners of each role that has begun to restart.

    Return the names of the actors that must not start yet, since old processes still have to end.
    """
    linked_roles = [role for role in job.roles.values() if role.together_with]
    for role in linked_roles:
        if _is_driver_still_saving(job, role):
            continue
        if role.restarting and not role.restart_begun_by and _may_start_again(job, role):
            role.restart_begun_by = role.name
            for partner in _list_partners(job, role):
                _include_in_restart(job, partner, role)

    held_back: set[str] = set()
    for role in linked_roles:
        if not role.restart_begun_by:
            continue
        members = [role, *(other for other in _list_partners(job, role) if other.restart_begun_by)]
        if any(member.has_processes for member in members):
            held_back.update(actor.name for actor in role.actors)
        else:
            _forgive_later_failures(job, members)
    return held_back


def _list_partners(job: JobState, role: Role) -> list[Role]:
    partners = [job.roles[name] for name in role.together_with if name in job.roles]
    # Accept only partners that were added together with this role. A role that was added later may
    # have the name of a partner that has been removed.
    return [partner for partner in partners if partner.added == role.added]


def _is_driver_still_saving(job: JobState, role: Role) -> bool:
    """Return whether a healthy driver is still finishing its step, which its partners serve."""
    is_served = role.driver and not any(partner.driver for partner in _list_partners(job, role))
    return is_served and role.renewing and role.has_processes


def _may_start_again(job: JobState, role: Role) -> bool:
    """Return False for a role whose restart is going to be refused, so that its partners stay."""
    failures = restart.list_unrecovered_failures(job, role.actors)
    is_free = not failures or any(actor.displaced for actor in role.actors)
    if role.edit_deadline is not None:
        return False
    return is_free or restart.may_restart(role, role.actors, failures)


def _include_in_restart(job: JobState, partner: Role, origin: Role) -> None:
    """Have `partner` restart with `origin`, unless it has finished or was given up."""
    # A returned program counts as finished only in a driver. Other roles may go on answering calls
    # after their program has returned.
    has_finished = all(
        actor.gone or (partner.driver and actor.returned) for actor in partner.actors
    )
    # A service that has finished at a closed queue is needed again, since the restart undoes that.
    is_needed = not partner.driver and any(actor.closed_by for actor in partner.actors)
    if has_finished and not is_needed and not partner.restarting:
        return
    if not partner.restarting:
        restart.restart_role_without_failure(job, partner, f"{origin.name} restarts")
        # If `origin` restarts after a failure, an exit of the partner that our stop has not caused
        # must count as a failure. It may be the real cause, and may not have been reported yet.
        partner.renewing = origin.renewing
    partner.restart_begun_by = origin.name


def _forgive_later_failures(job: JobState, members: list[Role]) -> None:
    """Leave the failures open only in the role that has failed first, so that it alone pays."""
    actors = [actor for member in members for actor in member.actors]
    failures = restart.list_unrecovered_failures(job, actors)
    first = find_first_failure(failures)
    if first is None:
        return
    later = [death for death in failures if death.role != first.role and not death.is_final]
    restart.mark_failures_recovered(job, later)
    for member in members:
        member.restart_begun_by = first.role
