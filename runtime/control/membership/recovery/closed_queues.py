"""Restart the services that have finished at a closed queue, if a restart undoes its closing.

A learner with `finally: queue.close()` also closes its queue when it crashes, and its next process
needs those services. The same holds for the end of its weights. A service names the processes that
have caused its end, so it does not matter whether it ends before their restart or after it.
"""

from __future__ import annotations

from runtime.control.membership.records import Actor, Role
from runtime.control.membership.recovery import restart
from runtime.control.membership.state import JobState

_STOP_REASON = "the worker that has closed its queue or its weights restarts"


def restart_services(job: JobState) -> bool:
    """Plan the start of each service that is needed again. Return whether there is one."""
    has_planned = False
    for role in _list_services(job):
        actors = [actor for actor in role.actors if actor.closed_by and is_needed(job, actor)]
        if not actors or role.restarting:
            continue
        has_planned = True
        for actor in actors:
            if not actor.desired:
                actor.closed_by = ()  # Try only once, since the start may be given up.
        if role.policy == "one":
            job.set_start_pending(actors, True)
            job.ask_to_stop(role, _STOP_REASON, actors=actors)
        else:
            restart.restart_role_without_failure(job, role, _STOP_REASON)
    return has_planned


def is_needed(job: JobState, service: Actor) -> bool:
    """Return whether `service` has finished at a closing that a restart undoes."""
    if service.start_pending or service.code:
        return False
    owns_queue = service.peer in service.closed_by
    for closer in _list_closers(job, service):
        # Ignore a restart that came before the service's own start. The queue has then stayed
        # closed, as in a third worker, and the service would be restarted for ever.
        is_replaced = (
            closer.peer not in service.closed_by and closer.started_at > service.started_at
        )
        if is_replaced or (owns_queue and closer.start_pending):
            return True
    return False


def list_held_back(job: JobState) -> set[str]:
    """Return the actors that must not start yet, since they would find their closed queue again."""
    services = [actor for role in _list_services(job) for actor in role.actors if actor.closed_by]
    owners = [actor for actor in services if actor.desired and actor.peer in actor.closed_by]
    return {closer.name for owner in owners for closer in _list_closers(job, owner)}


def _list_services(job: JobState) -> list[Role]:
    lasting = [role for role in job.roles.values() if role.temporary is None and not role.removing]
    return [role for role in lasting if not role.driver and not role.is_external]


def _list_closers(job: JobState, service: Actor) -> list[Actor]:
    actors = [job.find_actor(peer.rpartition(".")[0]) for peer in service.closed_by]
    return [actor for actor in actors if actor is not None and actor is not service]
