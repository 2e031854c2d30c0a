"""End the job when its drivers are done, when it has failed, or when it is stopped."""

from __future__ import annotations

import signal

from runtime.control.events import ItemsLost, JobEnded
from runtime.control.failures import HOST_LOST, TIMED_OUT
from runtime.control.membership import stop_order
from runtime.control.membership.events import JobTimedOut
from runtime.control.membership.messages import StopJob
from runtime.control.membership.records import Role, Stage
from runtime.control.membership.state import JobState


def stop_job(
    job: JobState,
    reason: str,
    code: int | None = None,
    stage: Stage = "stopping",
    grace_s: float | None = None,
    has_notice: bool = False,
) -> None:
    """Begin the job's end. Without `code` the job fails, with the code of its first failure."""
    # Normally the drivers are stopped first, so that they can finish their step. A job that has
    # failed cannot finish a step, so all its workers are stopped at once, and get less time. A job
    # whose launcher is gone, or whose host shuts down, has notice and has not failed yet.
    is_orderly = has_notice or code not in (None, HOST_LOST)

    # Let a failure or a stop replace exit code 0 as long as the job waits for its services.
    if job.stage not in ("stopping", "ended") or (job.awaits_services and code != 0):
        job.enter_stage(stage)
        job.reason = reason
        job.code = code
        for role in job.roles.values():
            role.deadline = None
            role.edit_deadline = None
            job.set_start_pending(role.actors, False)
        default_reason = "the job has failed" if code is None else "the job is finished"
        if not grace_s:
            grace_s = job.settings.shutdown_timeout_s if is_orderly else job.failure_grace_s
        stop_order.stop_drivers(job, reason or default_reason, grace_s)

    if not is_orderly:
        stop_order.stop_remaining_workers(job)


def stop_on_request(job: JobState, request: StopJob) -> None:
    """Stop the job because a user, an agent or a scheduler has asked for it."""
    is_first_request = job.stage == "running"
    if request.by_scheduler or request.is_launcher_signalled:
        job.is_stopped_by_scheduler = True
    if request.by_owner:
        job.is_owner_checking = False
    has_notice = request.grace_s is not None
    stop_job(job, request.reason, request.code, grace_s=request.grace_s, has_notice=has_notice)
    if job.draining is None:
        return
    if request.is_launcher_signalled and job.code == HOST_LOST:
        # The signal has reached all processes, and an agent has merely reported it first.
        job.code = request.code
        job.reason = request.reason
    # If a scheduler has begun the stop, wait for the program that keeps the job alive. It has got
    # the signal too, and may want to save. Stop waiting when anybody else, such as that program
    # itself, asks for the stop.
    if not request.by_scheduler:
        job.draining.awaits_program = False
    elif is_first_request:
        job.draining.awaits_program = True


def stop_unfinished_job(job: JobState, name: str, number: int) -> None:
    """Stop a job whose driver has returned early at a signal, so that it does not count as done."""
    reason = f"stopped by {signal.Signals(number).name} to {name}"
    stop_job(job, reason, 128 + number)
    if job.code == 0:  # The job has heard of the driver's return before its exit.
        job.code = 128 + number
        job.reason = reason


def stop_for_timeout(job: JobState) -> None:
    """Stop a job whose time is up."""
    timeout_s = job.settings.timeout_s
    if timeout_s is None:
        return
    if job.stage == "running":
        job.emit(JobTimedOut())
    stop_job(job, f"the job did not end within {timeout_s:g} s", TIMED_OUT)


def stop_hung_job(job: JobState, reason: str) -> None:
    """Stop a job that hangs, unless it has begun to end for another reason."""
    if job.stage == "running" or job.awaits_services:
        job.has_hung = True
        stop_job(job, reason, TIMED_OUT, grace_s=job.failure_grace_s)
        # Stop all workers at once, since no driver of a hung job will finish its step.
        stop_order.stop_remaining_workers(job)


def fail_for_lost_items(job: JobState, loss: ItemsLost) -> None:
    """Fail a job whose queue has lost items, unless the queue's owner was meant to end."""
    if loss.dead_owner:
        owner = job.find_actor(loss.dead_owner)
        if owner is None or job.stage != "running":
            return
        role = job.roles[owner.role]
        if role.removing or job.is_attached(role):
            return
    # Let a failure that has not been recovered from decide the code, so that the report shows it.
    has_failure = any(not death.recovered for death in job.failures)
    if job.stage in ("running", "finishing") or job.awaits_services:
        job.notify_user(loss.reason)
        stop_job(job, "has lost items of a queue", None if has_failure else 1)


def kill_all_workers(job: JobState) -> None:
    """Have the agents kill every worker at once."""
    for actor in job.iter_actors():
        if actor.desired:
            actor.desired = "kill"
            job.wake_agent(actor.node)


def finish_if_drivers_are_done(job: JobState) -> None:
    """Begin the job's end, with exit code 0, if all its drivers have returned."""
    for role in job.roles.values():
        if role.restarting and role.has_processes and role.actors[0].restarts >= role.max:
            # This role is stopping in order to restart, but has used up its restarts. Wait, since
            # its failure may still fail the job.
            return

    drivers = [role for role in job.roles.values() if role.driver]
    working = [role for role in drivers if _has_unfinished_actors(role)]
    if not working:
        # A job that has never had a driver runs until it is stopped.
        if drivers or job.had_drivers:
            stop_job(job, "", 0, "finishing")
    elif all(role.serves for role in working):
        _finish_or_keep_serving(job, working, drivers)


def end_job_if_workers_are_gone(job: JobState) -> None:
    """Complete the job's end once its last process has ended."""
    if job.stage not in ("stopping", "finishing"):
        return
    if any(role.has_processes for role in job.roles.values()):
        return
    job.enter_stage("ended")
    job.draining = None
    job.deadline = None
    job.emit(JobEnded())
    job.wake_all_agents()


def _has_unfinished_actors(role: Role) -> bool:
    """Return whether any actor of a role has not returned yet, or is going to start again."""
    return any(actor.start_pending or not (actor.gone or actor.returned) for actor in role.actors)


def _finish_or_keep_serving(job: JobState, serving: list[Role], drivers: list[Role]) -> None:
    """Decide on a job whose remaining drivers only answer calls, and so never return."""
    names = ", ".join(role.name for role in serving)
    # End the job only if it was launched with a driver that runs a program. A job of only services
    # exists for programs that attach to it later.
    had_program = any(role.drives and not role.added for role in drivers)
    is_kept_running = any(role.is_explicit_driver for role in serving)
    if had_program and not is_kept_running:
        # Tell the user, since the class that is being stopped may have work running in the
        # background.
        job.notify_user(
            f"the job ends without waiting for {names}, which only answers calls; "
            "driver = false (.not_driver()) confirms that, "
            "and driver = true (.driver()) keeps it running"
        )
        stop_job(job, "", 0, "finishing")
    elif not job.has_warned_of_serving_driver:
        job.has_warned_of_serving_driver = True
        job.notify_user(
            f"the job waits for {names}, which never returns, so it runs until it is stopped"
        )
