"""Find slow ranks while the job runs. Only the master's agent does this.

Once a minute it reads the flight recorders of all ranks. The findings are only reported. Slowness
never restarts anything.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Sequence

from runtime.agent.inspection.job_looks import JobInspector
from runtime.base.concurrency import aio
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.slowness.rank_waits import JobReading
from runtime.diagnosis.slowness.slow_ranks import (
    SlowRankHistory,
    describe_obstacles,
    describe_slow_rank,
)
from runtime.diagnosis.verdicts import SlowRank
from runtime.errors import RuntimeFault
from runtime.status.history.event_log import JobEvent

logger = logging.getLogger(__name__)

WINDOW_S = 55.0
"""A rank that becomes slow early in one window is named two windows later, within 3 minutes."""
_CHECKS_PER_WINDOW = 5
"""How often the ranks are listed, so that a finding does not outlive their restart for long."""


class SlowRankFinder(aio.Service):
    """Keeps `slow_ranks` and `notes` up to date for as long as `is_master` returns true."""

    def __init__(
        self,
        inspector: JobInspector,
        is_master: Callable[[], bool],
        append_event: Callable[[JobEvent], None],
    ) -> None:
        super().__init__("slow rank finder")
        self._inspector = inspector
        self._is_master = is_master
        self._append_event = append_event
        self._history = SlowRankHistory()
        self._ranks: set[tuple[str, int]] = set()
        """The name and incarnation of each worker that has completed a collective."""
        self._workers_with_groups: set[str] = set()
        """The ranks that should have a record. One that has destroyed its groups has none."""

    @property
    def slow_ranks(self) -> list[SlowRank]:
        """Return the ranks that are slow now, with the costliest first."""
        return self._history.slowness.slow_ranks

    @property
    def notes(self) -> list[str]:
        """Return sentences on uneven work, and on what the search cannot tell."""
        return self._history.slowness.notes

    async def _on_start(self) -> None:
        self.serve(self._watch_job(), "watch")

    async def _watch_job(self) -> None:
        window_begin = time.monotonic()
        while True:
            await asyncio.sleep(WINDOW_S / _CHECKS_PER_WINDOW)
            if not self._is_master():
                continue
            try:
                self._update_ranks(await self._inspector.fetch_activity())
                if self._ranks and time.monotonic() - window_begin >= WINDOW_S:
                    window_begin = time.monotonic()
                    await self._close_window()
            except RuntimeFault as error:
                logger.info("cannot look for slow ranks: %s", error)
            except Exception:
                logger.exception("the search for slow ranks has failed")

    def _update_ranks(self, activities: Sequence[WorkerActivity]) -> None:
        """Note which workers are ranks, and forget the steps so far if one has ended."""
        ranks = {(each.name, each.incarnation) for each in activities if each.collectives_done}
        if not self._ranks <= ranks:
            self._history = SlowRankHistory()
        self._ranks = ranks
        self._workers_with_groups = {
            each.name for each in activities if each.collectives_done and each.has_process_group
        }

    async def _close_window(self) -> None:
        """Add the steps since the last window, and log the ranks that have become slow."""
        answers = await self._inspector.summarize_arrivals()
        summaries = {host: answer for host, answer in answers.items() if answer is not None}
        # Compute on a thread, since thousands of ranks would block the agent for a second.
        reading = await asyncio.to_thread(JobReading, summaries, self._history.measured_until)
        waits = await self._inspector.measure_waits(reading.select_times())
        steps_by_world = await asyncio.to_thread(reading.measure_steps, waits)

        unread = [host.name for host in answers if host not in waits]
        unread += sorted(self._workers_with_groups - reading.list_workers())
        obstacles = describe_obstacles(unread, reading.list_roles_without_steps())
        known_names = {rank.worker for rank in self.slow_ranks}
        self._history.add_window(steps_by_world, obstacles)
        for rank in self.slow_ranks:
            if rank.worker not in known_names:
                text = describe_slow_rank(rank)
                event = JobEvent(kind="slow rank", text=text, worker=rank.worker, host=rank.host)
                self._append_event(event)
