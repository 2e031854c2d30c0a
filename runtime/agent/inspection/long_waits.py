"""Find out, for a job's status, what the workers that stand still are waiting for.

A status may be asked for each second. So the workers are asked only if one has waited for a while,
only through their watchers, and the answer is used again.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Iterable

from msgspec.structs import replace

from runtime.agent.inspection.job_looks import JobInspector
from runtime.diagnosis.verdicts import WorkerWait
from runtime.diagnosis.wait_graph import list_waits
from runtime.errors import RuntimeFault
from runtime.status.messages import HostProcesses

logger = logging.getLogger(__name__)

_LONG_WAIT_S = 3.0
_REUSE_S = 5.0
_LOOK_TIMEOUT_S = 1.5


class LongWaitLister:
    """Lists the oldest wait of each worker that has waited for a few seconds."""

    def __init__(self, inspector: JobInspector) -> None:
        self._inspector = inspector
        self._waits: dict[str, WorkerWait] = {}
        self._looked_at = -math.inf

    async def list_long_waits(self, reports: Iterable[HostProcesses | str]) -> list[WorkerWait]:
        """Return the waits of those workers that stand still according to their hosts' reports."""
        idle_s_by_name = _select_long_waiters(reports)
        if idle_s_by_name and time.monotonic() - self._looked_at > _REUSE_S:
            self._waits = {}
            self._looked_at = time.monotonic()
            self._waits = await self._look_for_waits()

        look_age_s = time.monotonic() - self._looked_at
        return [
            replace(wait, seconds=wait.seconds + look_age_s)
            for name, wait in self._waits.items()
            # Leave out a worker that has made progress since its wait was sampled, since that wait
            # is over.
            if idle_s_by_name.get(name, 0.0) > look_age_s
        ]

    async def _look_for_waits(self) -> dict[str, WorkerWait]:
        """Return the oldest wait of each worker, or none if the look fails."""
        try:
            async with asyncio.timeout(_LOOK_TIMEOUT_S):
                look = await self._inspector.look(children=False, watchers_only=True)
            waits = sorted(list_waits(look), key=lambda wait: wait.seconds)
        except (RuntimeFault, TimeoutError) as error:
            logger.info("cannot look at the workers' waits: %r", error)
            return {}
        except Exception:
            logger.exception("the look at the workers' waits has failed")
            return {}
        return {wait.worker: wait for wait in waits}


def _select_long_waiters(reports: Iterable[HostProcesses | str]) -> dict[str, float]:
    """Return the seconds without progress of each worker that has been waiting for a while."""
    idle_s_by_name = {}
    for report in reports:
        for activity in report.activities if isinstance(report, HostProcesses) else ():
            idle_s = activity.age_s if activity.idle_s is None else activity.idle_s
            if activity.is_waiting and idle_s >= _LONG_WAIT_S:
                idle_s_by_name[activity.name] = idle_s
    return idle_s_by_name
