"""Let a role with `min_total` go on without the actors whose hosts are lost, and say so.

Such a *missing* actor keeps its rank and stays `start_pending`, without a deadline. It starts as
any other actor of a lost host does, as soon as there is room. If fewer than `min_total` actors have
hosts, none counts as missing: the role waits for a host, or fails, as if it had no `min_total`.
"""

from __future__ import annotations

from runtime.base.text.phrases import fold_names
from runtime.control.membership.records import Role
from runtime.control.membership.recovery import restart
from runtime.control.membership.state import JobState

_MAX_NAME_RANGES = 4


def accept_missing_actors(job: JobState) -> None:
    """Close the failures of the actors that have gone missing, and announce each new size."""
    for role in job.roles.values():
        if role.min_total is None:
            continue
        missing = job.list_missing_actors(role)
        # Mark their failures as recovered. Otherwise they would be reported as the cause of
        # whatever ends the job later.
        failures = restart.list_unrecovered_failures(job, missing)
        if failures:
            restart.mark_failures_recovered(job, failures)

        names = [actor.name for actor in missing]
        if names == role.announced_missing:
            continue
        # Announce the actors that have gone missing or come back. Code that waits for a whole role,
        # such as a sender of weights, needs that to leave out the missing ones.
        changed_names = set(names) ^ set(role.announced_missing)
        for actor in role.actors:
            if actor.name in changed_names:
                job.mark_actor_changed(actor)
        role.announced_missing = names
        if missing:
            job.notify_user(_describe_role(job, role))
        elif not any(map(job.is_unplaced, role.actors)):
            job.notify_user(f"{role.name} has hosts for all its {len(role.actors)} workers again")


def describe_smaller_roles(job: JobState) -> str:
    """Describe each role that goes on with fewer workers. The text is empty if there is none."""
    smaller = [role for role in job.roles.values() if job.list_missing_actors(role)]
    return "; ".join(_describe_role(job, role) for role in smaller)


def _describe_role(job: JobState, role: Role) -> str:
    missing = [actor.name for actor in job.list_missing_actors(role)]
    total = len(role.actors)
    count = total - len(missing)
    names = fold_names(missing, _MAX_NAME_RANGES)
    return f"{role.name} goes on with {count} of {total} workers, until a host joins for {names}"
