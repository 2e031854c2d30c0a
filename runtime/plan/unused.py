"""Check for the settings of a job that promise something and would have no effect."""

from __future__ import annotations

import logging

from runtime.base.logs import warn_once
from runtime.job import JobSpec
from runtime.job.restarts import resolve_restart

log = logging.getLogger(__name__)


def warn_of_hang_action(job: JobSpec, on_hang: str) -> None:
    """Warn if hung workers are to be restarted, though no role has a restart."""
    restarts = [resolve_restart(job, role) for role in job.roles.values()]
    can_restart = any(restart.policy != "never" and restart.max for restart in restarts)
    if on_hang == "restart" and restarts and not can_restart:
        warn_once(
            log,
            "--on-hang restart: no role may be restarted, so one that hangs ends the job. "
            "Add --max-restarts, or give the role a `restart`",
        )
