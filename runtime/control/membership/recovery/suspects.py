"""Remember the ends of workers that are no failures, but may explain those of others.

A rank that returns early, or is stopped while it cleans up after an error, has not failed. Yet the
others may fail of it. `control/failures.py` then names it in their place.

The first choice had an exception when it was stopped, the second has left with code 0, and the
third is the only rank that the stop has found outside of a collective. If there is none, the
failure box says that the cause is elsewhere.
"""

from __future__ import annotations

from dataclasses import replace

from runtime.control.failures import Death, Suspicion
from runtime.control.membership.records import Actor, Role
from runtime.control.membership.state import JobState

_MAX_OF_ONE_KIND = 2
"""The first is the likeliest cause, and a second shows that it is not the only one."""
_POLLING_ERRORS = ("Empty", "Full", "Timeout", "TimeoutError", "Closed", "BlockingIOError")
"""A healthy worker that waits in a loop is often stopped while it handles one of these."""


def record_suspect(job: JobState, role: Role, death: Death, *, was_stopped: bool) -> None:
    """Keep a death that is no failure among the job's past failures, if it could explain one."""
    if role.temporary is not None or role.removing or job.code is not None or death.is_consequence:
        return
    is_polling = str(death.exit_trace.get("type")).endswith(_POLLING_ERRORS)
    if death.exception and not is_polling:
        suspicion = Suspicion.HAD_ERROR
    elif not was_stopped:
        suspicion = Suspicion.LEFT
    elif death.exit_trace:
        suspicion = Suspicion.ELSEWHERE
    else:
        return
    if role.suspicions.count(suspicion) < _MAX_OF_ONE_KIND:
        role.suspicions.append(suspicion)
        job.failures.append(replace(death, suspicion=suspicion, recovered=True))


def clear_suspects(job: JobState, role: Role, actors: list[Actor]) -> None:
    """Forget the suspects among actors that start again."""
    names = {actor.name for actor in actors}
    cleared = [death for death in job.failures if death.suspicion and death.name in names]
    for death in cleared:
        job.failures.remove(death)
    role.suspicions = [
        death.suspicion for death in job.failures if death.suspicion and death.role == role.name
    ]
