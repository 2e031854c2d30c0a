"""Take a host out of the job, when it is lost or when it leaves.

A host that holds steps leaves in two parts. The master first gives up its workers, so that the
other ranks end and offer their steps. It gives up the host's agent only after the write.
"""

from __future__ import annotations

from runtime.control.events import ProcessLost
from runtime.control.failures import HOST_LOST
from runtime.control.membership import job_end
from runtime.control.membership.messages import ReportExit
from runtime.control.membership.records import Actor
from runtime.control.membership.recovery import restart
from runtime.control.membership.scheduling import placement, reservations
from runtime.control.membership.state import JobState
from runtime.job import WITNESS


def lose_host(job: JobState, number: int, cause: str, verb: str = "lost") -> None:
    """Take a node and its processes out of the job. `verb` tells the user what happened to the
    host.
    """
    node = job.nodes[number]
    was_agent_heard = node.is_agent_heard
    lose_workers(job, number, cause, verb)
    if was_agent_heard:
        node.is_leaving = False
        job.mark_stage_changed()
        job.drop_possessions(node.agent)
        job.emit(ProcessLost(node.agent, cause))


def lose_workers(job: JobState, number: int, cause: str, verb: str = "lost") -> None:
    """Let the job go on without a node's workers. Its agent is still heard."""
    node = job.nodes[number]
    if node.state == "lost":
        return
    node.state = "lost"
    node.cause = cause
    job.has_had_spare |= job.has_spare()
    job.mark_stage_changed()
    if job.stage != "ended":
        job.notify_user(f"host {node.name} is {verb}: {cause}")
        job.mark_hosts_changed()

    reservations.give_up_lost_bundles(job, number)
    for role in job.roles.values():
        for actor in job.list_actors_on_node(role, number):
            _declare_actor_lost(job, actor, cause)

    # Check the stage here, since the loss of an actor above may have just ended the job.
    if job.stage in ("new", "running") and not node.spare:
        _replace_node_by_spare(job, number)
    if node.has_launcher:
        reason = f"host {node.name}, where the job was launched, was lost: {cause}"
        job_end.stop_job(job, reason, HOST_LOST, grace_s=restart.RESTART_GRACE_S)


def _declare_actor_lost(job: JobState, actor: Actor, cause: str) -> None:
    """Count the process of an actor on a lost host as dead, though it may still run."""
    if actor.desired or actor.live:
        job.declare_lost(actor)
        has_finished = actor.returned and not job.roles[actor.role].is_server
        code = 0 if has_finished else HOST_LOST
        restart.handle_exit(job, actor, ReportExit(actor.peer, cause=cause, code=code, lost=True))
    actor.displaced = actor.start_pending
    # If the role was already waiting for a host, restart the timeout of that wait.
    job.roles[actor.role].deadline = None


def _replace_node_by_spare(job: JobState, lost: int) -> None:
    """Let the first spare take the place of a lost node, unless one has done so before."""
    if any(node.replaces == lost for node in job.nodes):
        return
    for number, node in enumerate(job.nodes):
        if node.spare and node.role != WITNESS and node.state != "lost":
            placement.promote_spare(job, number, lost)
            return


def stop_gangs_of_leaving_host(job: JobState, number: int, grace_s: float | None) -> None:
    """Restart the gangs that have ranks on a leaving host, so that all their ranks can save
    first.
    """
    job.nodes[number].is_leaving = True
    if job.stage != "running":
        return
    for role in job.roles.values():
        runs_there = any(actor.desired == "run" for actor in job.list_actors_on_node(role, number))
        if role.policy == "gang" and runs_there:
            restart.restart_role_without_failure(
                job, role, f"host {job.nodes[number].name} leaves", grace_s
            )
