"""Make the ends and the failures of workers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from runtime.control.failures import Death
from runtime.control.membership.messages import JobEnd
from runtime.status.report import Outcome

BASE = Outcome(0, "finished", "job-1", "train", log_dir="/logs")


def failure(**changes: Any) -> Death:
    death = Death("trainer-1", "trainer", 1, "here", pid=77, code=3, cause="exit 3", at=1.5)
    return replace(death, **changes)


def end(code: int, *failures: Death, reason: str = "") -> JobEnd:
    first, *others = failures or (None,)
    return JobEnd(code, reason, first, others, restarts=0, lost_hosts=[])
