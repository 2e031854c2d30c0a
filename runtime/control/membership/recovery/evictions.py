"""Move failed actors away from the hosts that `bad_hosts.py` blames, before they start again."""

from __future__ import annotations

from copy import deepcopy
from typing import NamedTuple

from runtime.control.failures import Death, sort_causes_first
from runtime.control.membership.records import Actor, Role
from runtime.control.membership.recovery import bad_hosts, host_loss, restart
from runtime.control.membership.scheduling import placement
from runtime.control.membership.state import JobState
from runtime.errors import join_names


class _DueRestart(NamedTuple):
    """A gang, or a single actor, that has failed and has no processes any more."""

    role: Role
    actors: list[Actor]
    failures: list[Death]


def drop_unfit_hosts(job: JobState) -> None:
    """Drop the hosts that came after the launch and cannot run their workers. This does not count
    against the restart limit.
    """
    for role, actors, failures in _find_due_restarts(job):
        for death in failures:
            actor = role.actors[death.rank]
            if actor.displaced or not bad_hosts.is_death_due_to_unfit_host(job, actor, death):
                continue
            # Keep the host if the job cannot do without it, and the actor may still be restarted. A
            # missing file may yet appear, whereas dropping the host is certain to end the job.
            if restart.may_restart(role, actors, failures) and not _can_job_do_without_node(
                job, actor.node
            ):
                continue
            cause = f"unfit for {role.name}: {death.summary}"
            host_loss.lose_host(job, actor.node, cause, "dropped")


def move_ranks_off_failing_hosts(job: JobState) -> set[str]:
    """Move ranks that keep failing on their host to an idle one, with what is collocated with them.

    Return the names of the actors that must not start yet, since their partners still have to end.
    """
    held_back: set[str] = set()
    for role, actors, failures in _find_due_restarts(job):
        is_displaced = any(actor.displaced for actor in actors)
        if is_displaced or not restart.may_restart(role, actors, failures):
            continue

        first_failure = sort_causes_first(failures)[0]
        culprit = role.actors[first_failure.rank]
        failure_count = bad_hosts.count_failures_on_failing_host(job, culprit, first_failure)
        has_moved_already = culprit.host != first_failure.host
        if not failure_count or has_moved_already:
            continue

        unit = placement.list_actors_moving_with(job, culprit)
        running = [actor for actor in unit if actor.desired]
        if not unit or not all(_can_actor_be_restarted(job, actor) for actor in running):
            continue
        stand_in = placement.find_replacement_node(job, unit)
        if stand_in is None:
            continue

        why = f"{culprit.name} has failed {failure_count} times on {culprit.host}"
        names = [actor.name for actor in unit]
        if running:
            _stop_actors_moving_along(job, running, why)
            held_back.update(names)
        else:
            job.notify_user(f"{why}: moving {join_names(names, 4)} to {job.nodes[stand_in].name}")
            placement.move_to_replacement_node(job, unit, stand_in)
    return held_back


def _find_due_restarts(job: JobState) -> list[_DueRestart]:
    """Return each gang and each single actor that has failed and has no processes any more."""
    failed: dict[str, tuple[Role, list[Actor]]] = {}
    for death in job.failures:
        is_gang_known = death.role in failed
        if death.recovered or is_gang_known:
            continue
        actor = job.find_actor(death.name)
        if actor is None or not actor.start_pending:
            continue
        role = job.roles[actor.role]
        if role.restarting:
            failed[role.name] = (role, role.actors)
        else:
            failed[actor.name] = (role, [actor])

    due_restarts = []
    for role, actors in failed.values():
        if not any(actor.desired for actor in actors):
            due_restarts.append(
                _DueRestart(role, actors, restart.list_unrecovered_failures(job, actors))
            )
    return due_restarts


def _can_job_do_without_node(job: JobState, node: int) -> bool:
    """Return whether the job could go on without a node: its workers could move, be dropped by an
    elastic role, or wait for a new host.
    """
    # The loss is tried out on a copy of the job.
    trial = deepcopy(job)
    host_loss.lose_host(trial, node, "")
    placement.move_unplaced_actors(trial)
    for role in trial.roles.values():
        is_stuck = any(actor.start_pending and trial.is_unplaced(actor) for actor in role.actors)
        join_timeout_s = role.join_timeout_s or job.settings.replacement_timeout_s
        may_wait = role.temporary is not None or (join_timeout_s and not role.reservation)
        if is_stuck and not may_wait and placement.resize_role(trial, role) is None:
            return False
    return trial.stage == "running"


def _can_actor_be_restarted(job: JobState, actor: Actor) -> bool:
    """Return whether an actor that runs may be stopped, and then be started on another host."""
    return not actor.is_program_over and job.may_move(job.roles[actor.role])


def _stop_actors_moving_along(job: JobState, partners: list[Actor], why: str) -> None:
    """Stop the healthy actors that must change host together with a failed one. This does not count
    against the restart limit.
    """
    for actor in partners:
        role = job.roles[actor.role]
        if role.policy == "gang":
            restart.restart_role_without_failure(job, role, why)
        elif actor.desired == "run":
            job.set_start_pending([actor], True)
            actor.displaced = True
            job.ask_to_stop(role, why, actors=[actor])
