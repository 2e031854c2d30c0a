"""Declare when a job counts as hung, and what is done then."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from runtime.plan.worker_spec import HangAction, WorkerOptions


def is_watcher_off(env: Mapping[str, str]) -> bool:
    """Return whether workers with these variables run without a watcher thread.

    Their phases and most of their progress are unknown then, so no hang can be judged.
    """
    return env.get("RUNTIME_WATCHER", "").strip().lower() in ("0", "false", "no", "off")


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
