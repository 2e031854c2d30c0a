"""Declare when a job counts as hung, and what is done then."""

from __future__ import annotations

from typing import NamedTuple

from runtime.plan.worker_spec import HangAction, WorkerOptions


class HangPolicy(NamedTuple):
    """The values of `--hang-timeout` and `--on-hang`."""

    timeout_s: float | None = WorkerOptions.hang_timeout
    """How long a role may make no progress. None means a learned limit, and 0 means forever."""
    action: HangAction = WorkerOptions.on_hang

    @property
    def is_off(self) -> bool:
        """Return whether the job is not to be watched for hangs."""
        return self.timeout_s == 0

    @property
    def lacks_timeout(self) -> bool:
        """Return whether workers are to be ended without a limit that the user has chosen."""
        return self.action != "report" and not self.timeout_s
