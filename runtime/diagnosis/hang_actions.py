"""Decide whom `--on-hang restart` kills after a verdict, and what to say of that.

`restart` and `fail` need a limit that the user has chosen, and a whole role that has stopped. A
learned limit never kills, and nor does the clock of one worker or call: a single call may be a loop
that is meant to last.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from runtime.base.text.phrases import fold_names
from runtime.diagnosis.escaping import escape_for_terminal
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.stall_notices import describe_who_waits
from runtime.diagnosis.verdicts import MAX_NAME_RANGES, Verdict

JobStarter = Literal["command line", "program", "another launcher"]
"""What has started a job. Each has its own way to write the options about hangs."""


class KillPlan(NamedTuple):
    """The workers that `--on-hang restart` kills, and the sentence that tells the user."""

    workers: list[WorkerActivity]
    explanation: str


def summarize_in_one_line(verdict: Verdict) -> str:
    """Return a verdict as the evidence of a death, or as the reason for a job's end."""
    if verdict.verdict == "busy":
        # This summary already names the line of code and the workers that wait.
        return escape_for_terminal(verdict.summary)
    return escape_for_terminal(f"{verdict.summary}; {describe_who_waits(verdict)}")


def advise_restarts(starter: JobStarter, *, has_timeout: bool) -> str:
    """Say which options restart a hung worker, as the user has to write them."""
    if starter == "command line":
        timeout, action = "--hang-timeout S ", "--on-hang restart"
        condition = "if its role has restarts (--max-restarts, or restart in a job file)"
    elif starter == "program":
        timeout, action = "hang_timeout=S, ", 'on_hang="restart" (in start() or launch_options)'
        condition = "if its role or group may restart"
    else:
        timeout, action = "RUNTIME_HANG_TIMEOUT=S ", "RUNTIME_ON_HANG=restart"
        condition = "if your launcher restarts failed ranks"
    options = action if has_timeout else timeout + action
    return f"{options} would restart what hangs, {condition}"


def plan_kills(
    verdict: Verdict, workers: Mapping[str, WorkerActivity], roles: Mapping[str, RoleState] | None
) -> KillPlan:
    """Choose the workers whose restart may end a standstill. `workers` are those that run.

    `roles` is None if another launcher decides about restarts.
    """
    targets = [workers[culprit.worker] for culprit in verdict.culprits if culprit.worker in workers]
    remark = ""
    if verdict.is_guess:
        remark = ", on a guess"
    if not targets:
        # No culprit is running, so kill one worker that waits or stands still. If its role's ranks
        # restart together, that one death restarts them all.
        waiting = [workers[wait.worker] for wait in verdict.waits if wait.worker in workers]
        stalled = [worker for worker in workers.values() if worker.role in verdict.roles]
        targets = (waiting or stalled)[:1]
        remark = ", though it may not be the cause"

    names = fold_names([worker.name for worker in targets], MAX_NAME_RANGES)
    verb = "is" if len(targets) == 1 else "are"
    if roles is None:
        return KillPlan(targets, f"{names} {verb} killed (RUNTIME_ON_HANG=restart){remark}")
    explanation = f"{names} {verb} killed (--on-hang restart){remark}"
    for role in dict.fromkeys(worker.role for worker in targets):
        # Mention the restart limit only for a role whose end the job waits for (a driver). A worker
        # group is no such role: the program that made it restarts it, and counts those restarts
        # itself.
        if roles[role].is_driver and not roles[role].has_restarts_left:
            explanation += f"; {role} has no restart left (--max-restarts, or its role's restart)"
            break
    return KillPlan(targets, explanation)
