"""Remember who a stalled job waits for, so that the deaths which follow are explained by it.

The monitor in the master's agent reports each verdict here. Two kinds of death can follow: the
monitor kills a worker that hangs, or a worker that waits for it gives up at a timeout.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from dataclasses import replace

from runtime.control.failures import HUNG, Death
from runtime.control.membership.messages import RoleStates
from runtime.control.membership.records import Actor, Hang, HungWorker
from runtime.control.membership.state import JobState
from runtime.diagnosis.hang_actions import summarize_in_one_line
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.verdicts import Verdict


def describe_roles(job: JobState) -> RoleStates:
    """Return what the monitor must know about the roles of the job's workers."""
    states = {}
    for role in job.roles.values():
        if job.is_attached(role):
            continue
        # A gang counts its restarts at rank 0.
        counting_actors = role.actors[:1] if role.policy == "gang" else role.actors
        has_restarts_left = any(actor.restarts < role.max for actor in counting_actors)
        finished = [actor for actor in role.actors if actor.returned or not actor.live]
        states[role.name] = RoleState(
            only_serves=role.serves,
            is_driver=role.driver,
            is_restarting=role.restarting or role.removing,
            returned=frozenset(actor.name for actor in finished),
            has_restarts_left=has_restarts_left and role.policy != "never",
            is_elastic=role.kind == "elastic",
        )

    is_running = job.stage == "running"
    timeout_in_s = None
    if is_running and job.deadline is not None and not job.settings.embedded:
        timeout_in_s = job.deadline - job.now
    return RoleStates(is_running, states, timeout_in_s, awaits_services=job.awaits_services)


def describe_hang(
    verdict: Verdict,
    workers: Mapping[str, WorkerActivity],
    killed: Sequence[WorkerActivity] = (),
) -> Hang:
    """Return what the master must know of a verdict to explain the deaths that follow.

    `workers` are those of the verdict's last look, and `killed` those that are about to be killed.
    """
    places = {
        culprit.worker: f"{culprit.file}:{culprit.line}" if culprit.file else ""
        for culprit in verdict.culprits
    }
    blamed = killed
    if not killed and not verdict.is_guess:
        blamed = [workers[name] for name in places if name in workers]

    # Often only rank 0 reports steps, so use its role's step for a worker that has reported none.
    steps = {worker.role: worker.step for worker in workers.values() if worker.step is not None}
    evidence = summarize_in_one_line(verdict)
    culprits = [
        HungWorker(
            name=worker.name,
            incarnation=worker.incarnation,
            pid=worker.pid,
            place=places.get(worker.name, ""),
            step=steps.get(worker.role) if worker.step is None else worker.step,
            evidence=evidence,
        )
        for worker in blamed
    ]
    waiting = {
        wait.worker: (workers[wait.worker].incarnation, workers[wait.worker].step)
        for wait in verdict.waits
        if wait.worker in workers and wait.worker not in places
    }
    return Hang(culprits, waiting, are_killed=bool(killed))


def explain_death(job: JobState, actor: Actor, death: Death) -> Death:
    """Return `death` with what the standing verdict says about it.

    If the actor has given up waiting, the worker that it has waited for is recorded as the cause.
    """
    hang = job.hang
    for hung in hang.culprits:
        is_same_process = (hung.name, hung.incarnation) == (actor.name, actor.incarnation)
        if is_same_process and hang.are_killed and death.signal == signal.SIGKILL:
            return replace(death, hung_at=hung.place, step=hung.step)

    # A worker gives up at a timeout by raising, or by SIGABRT if NCCL's watchdog ends it.
    has_given_up = bool(death.exception) or death.signal == signal.SIGABRT
    if not has_given_up or actor.name not in hang.waiting:
        return death
    incarnation, step = hang.waiting[actor.name]
    has_moved_on = death.step is not None and death.step != step
    if incarnation != actor.incarnation or has_moved_on:
        return death

    for hung in hang.culprits:
        culprit = job.find_actor(hung.name)
        if culprit is None or culprit is actor or culprit.incarnation != hung.incarnation:
            continue
        if culprit.live:
            _record_hung_worker(job, culprit, hung, death)
            return replace(death, victim_of=hung.name, evidence=f"it waited for {hung.name}")
    return death


def _record_hung_worker(job: JobState, actor: Actor, hung: HungWorker, victim: Death) -> None:
    """Add a worker that still hangs to the job's failures, as the cause of the victim's death."""
    for known in job.failures:
        if (known.name, known.incarnation, known.cause) == (actor.name, actor.incarnation, HUNG):
            return
    failure = Death(
        actor.name,
        actor.role,
        actor.rank,
        actor.host,
        pid=hung.pid,
        attempt=actor.incarnation,
        incarnation=actor.incarnation,
        code=victim.exit_code,  # Use the victim's exit code, so that the job exits with that.
        cause=HUNG,
        step=hung.step,
        evidence=hung.evidence,
        job_time=victim.job_time,
        hung_at=hung.place,
        # Mark it as recovered, so that only the victim's failure decides about restarts and the
        # job's end.
        recovered=True,
    )
    job.failures.append(failure)
