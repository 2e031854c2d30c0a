"""Work out which roles restart together, and what that means for the policy of each.

The *partners* of a role are all other roles that `together_with` links to it, in either direction
and also through others.
"""

from __future__ import annotations

from dataclasses import replace

from runtime.errors import suggest_name
from runtime.job import JobSpec, Restart, RoleSpec, is_unset


def resolve_restart(job: JobSpec, role: RoleSpec) -> Restart:
    """Return the policy that holds for a role, with all its partners in `together_with`."""
    partners = _list_partners(job, role)
    restart = role.restart
    if is_unset(restart) and (partners or role.min_total is not None):
        # Both settings say that the role's workers can start again.
        restart = replace(restart, max=Restart.max)
    if not partners:
        return restart

    members = [role, *partners]
    limits = [member.restart.max for member in members if not member.restart.has_default_max]
    limit = restart.max
    if restart.has_default_max and limits:
        limit = max(limits)
    # Turn `has_default_max` off if any of these roles is a driver (a role whose end the job waits
    # for). With that flag, each answered call resets a service's restart count, so the service
    # could restart the driver from its beginning for ever.
    has_driver = any(member.driver for member in members)
    return Restart(
        "gang",
        limit,
        together_with=tuple(partner.name for partner in partners),
        has_default_max=not limits and not has_driver,
    )


def _list_partners(job: JobSpec, role: RoleSpec) -> list[RoleSpec]:
    reached = {role.name: role}
    pending = [role]
    while pending:
        member = pending.pop()
        for other in job.roles.values():
            is_named = other.name in member.restart.together_with
            is_linked = is_named or member.name in other.restart.together_with
            if is_linked and other.name not in reached:
                reached[other.name] = other
                pending.append(other)
    return [other for other in reached.values() if other is not role]


def find_partner_problems(job: JobSpec) -> list[str]:
    """List the mistakes in each role's `together_with`."""
    problems = []
    for role in job.roles.values():
        where = f"roles.{role.name}.restart.together_with"
        for name in role.restart.together_with:
            if name not in job.roles:
                problems.append(
                    f"{where}: no role is called {name!r}{suggest_name(name, job.roles)}; "
                    f"the roles are {', '.join(job.roles)}"
                )
            elif name == role.name:
                problems.append(
                    f"{where}: name only other roles; "
                    'policy = "gang" restarts the workers of this one together'
                )
            elif "never" in (role.restart.policy, job.roles[name].restart.policy):
                problems.append(
                    f'{where}: {role.name} and {name} cannot restart with policy = "never"; '
                    "with max = 0 in its place, a failure of that role still ends the job"
                )
    return problems
