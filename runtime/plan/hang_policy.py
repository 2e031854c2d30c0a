"""Declare when a job counts as hung, and what is done then."""

from __future__ import annotations

from typing import Literal, NamedTuple

HangAction = Literal["report", "restart", "fail"]
HANG_ACTIONS: tuple[HangAction, ...] = ("report", "restart", "fail")


class HangPolicy(NamedTuple):
    """The values of `--hang-timeout` and `--on-hang`."""

    timeout_s: float | None = None
    """How long a role may make no progress. None means a learned limit, and 0 means forever."""
    action: HangAction = "report"

    @property
    def is_off(self) -> bool:
        """Return whether the job is not to be watched for hangs."""
        return self.timeout_s == 0

    @property
    def lacks_timeout(self) -> bool:
        """Return whether workers are to be ended without a limit that the user has chosen."""
        return self.action != "report" and not self.timeout_s
