"""Describe a *pause*: a role has made no progress for a while, but does not count as hung.

People ask `why` as soon as their job's output stops, which is long before the limit is reached.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from runtime.base.text.phrases import fold_names, format_duration
from runtime.diagnosis.activity import measure_idle_time, measure_work_idle_time
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.stalls import StallTracker
from runtime.diagnosis.verdicts import Verdict

_MIN_PAUSE_S = 5.0
_STACK_NOTE = "`peer-runtime stack` shows which line each worker is executing"


def mention_pause(
    verdict: Verdict, workers: Sequence[WorkerActivity], roles: Mapping[str, RoleState]
) -> Verdict:
    """Return the verdict "none" with a summary that names a phase or a pause, if there is one.

    This needs no look, so the page can say it too.
    """
    tracker = StallTracker(timeout_s=_MIN_PAUSE_S)
    tracker.update(workers, roles, now=0.0)
    resting_roles = tracker.list_resting_roles()
    if any(worker.idle_s is not None and worker.idle_s < _MIN_PAUSE_S for worker in workers):
        # Some worker is making progress. Do not mention the roles that are waiting, since they
        # probably wait for that worker.
        waiting_roles = {worker.role for worker in workers if worker.is_waiting}
        resting_roles = [rest for rest in resting_roles if rest.role not in waiting_roles]

    in_phases = [worker for worker in workers if worker.phase and worker.phase_s >= _MIN_PAUSE_S]
    work_idle_s = min(map(measure_work_idle_time, workers), default=0.0)
    called_roles = {
        worker.role
        for worker in workers
        if worker.calls_served and measure_idle_time(worker) < work_idle_s / 2
    }
    if in_phases:
        longest = max(in_phases, key=lambda worker: worker.phase_s)
        duration = format_duration(longest.phase_s)
        pause = f"{longest.name} has been in the phase '{longest.phase}' for {duration}"
    elif resting_roles:
        pause = resting_roles[0].describe()
    elif called_roles and work_idle_s >= _MIN_PAUSE_S:
        # Calls have been the only progress. Mention that, since they may be doing the job's work,
        # but may also be mere polling.
        duration = format_duration(work_idle_s)
        pause = f"for {duration}, the only progress has been calls to {fold_names(called_roles, 2)}"
    else:
        return verdict
    summary = f"no hang so far; {pause}"
    return replace(verdict, summary=summary, notes=[_STACK_NOTE, *verdict.notes])
