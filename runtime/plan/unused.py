"""Warn, once in a process, of a job's settings that promise something and have no effect.

Labels such as `dl_type` promise nothing, and get no warning.
"""

from __future__ import annotations

import logging

from runtime.base.logs import warn_once
from runtime.job import JobSpec

log = logging.getLogger(__name__)

_UNENFORCED_RESOURCES = ("cpu", "memory", "disk")
"""The resources that a role may ask for, and that nothing reserves or limits."""


def warn_of_resources(job: JobSpec) -> None:
    """Warn if a role asks for resources that are neither reserved nor limited."""
    resources = [role.resource for role in job.roles.values()]
    asked = []
    for kind in _UNENFORCED_RESOURCES:
        if any(getattr(resource, kind) for resource in resources):
            asked.append(kind)
    if not asked:
        return
    message = (
        f"resource {', '.join(asked)}: no effect. Workers are placed by slots and by "
        "`accelerator`; nothing else is reserved or limited"
    )
    if "memory" in asked:
        message += ". To limit a worker's memory, give its role a `memory_limit`"
    warn_once(log, message)


def warn_of_hang_action(job: JobSpec, on_hang: str) -> None:
    """Warn if hung workers are to be restarted, though no role has a restart."""
    restarts = [role.restart for role in job.roles.values()]
    can_restart = any(restart.policy != "never" and restart.max for restart in restarts)
    if on_hang == "restart" and restarts and not can_restart:
        warn_once(
            log,
            "--on-hang restart: no role may be restarted, so one that hangs ends the job. "
            "Add --max-restarts, or give the role a `restart`",
        )
