"""Look at the job shortly before `--timeout` ends it, so that the user learns where it stood."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from runtime.agent.inspection.job_looks import JobInspector
from runtime.diagnosis.conclusions import conclude
from runtime.diagnosis.looks import JobLook
from runtime.diagnosis.stalls import StallTracker
from runtime.diagnosis.verdicts import Verdict
from runtime.diagnosis.wait_graph import list_waits
from runtime.errors import RuntimeFault

logger = logging.getLogger(__name__)

LOOK_COUNT = 3
"""How many looks a verdict is made from."""
LOOK_INTERVAL_S = 1.0

_LEAD_S = 3.5
"""How long before the job's end the looks begin. A role must have rested at least that long."""


class LastLook:
    """The verdict on a job whose time is running out. The job's end never waits for it."""

    def __init__(self, inspector: JobInspector) -> None:
        self._inspector = inspector
        self.verdict: Verdict | None = None
        """What the looks so far show, or None before the first."""

    async def take(self, timeout_in_s: float) -> None:
        """Wait until the job has only a few seconds left, and then look at it."""
        await asyncio.sleep(timeout_in_s - _LEAD_S)
        clock = asyncio.get_running_loop().time
        looks: list[JobLook] = []
        try:
            for _ in range(LOOK_COUNT):
                next_look_at = clock() + LOOK_INTERVAL_S
                looks.append(await self._inspector.look())
                self.verdict = await asyncio.to_thread(_judge_resting_roles, looks)
                await asyncio.sleep(next_look_at - clock())
        except RuntimeFault as error:
            logger.info("the final stacks are left out: %s", error)
        except Exception:  # The diagnosis must never harm the job.
            logger.exception("cannot read the final stacks")


def _judge_resting_roles(looks: Sequence[JobLook]) -> Verdict:
    """Judge the roles that rest for unusually long, even if that is less than a minute."""
    look = looks[-1]
    tracker = StallTracker(timeout_s=None, min_limit_s=_LEAD_S)
    tracker.update([worker.activity for worker in look.workers], look.roles, now=0.0)
    resting_roles = [rest.role for rest in tracker.list_resting_roles()]
    tracker.excuse_waiting_roles(resting_roles, list_waits(look), look.exited)
    return conclude(looks, tracker.list_resting_roles())
