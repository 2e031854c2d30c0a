"""Follow what this host's workers pass to `report()`: keep curves, and notice the first NaN.

A NaN goes into this host's event log, and `non_finite.py` brings it to the screen.
"""

from __future__ import annotations

import asyncio
import logging
import math

from runtime.agent.non_finite import NonFiniteAnnouncer
from runtime.base import aio
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.disks import run_on_disk
from runtime.status import history_files
from runtime.status.event_log import EventLog
from runtime.status.metric_history import MetricHistory
from runtime.status.non_finite import make_non_finite_event
from runtime.status.progress import ProgressReader

logger = logging.getLogger(__name__)

_READ_INTERVAL_S = 1.0

_MIN_STORE_INTERVAL_S = 2.0
_MAX_STORE_INTERVAL_S = 60.0
_STORE_INTERVAL_PER_AGE = 0.01
"""The curves are stored less often as the job grows older, since less of them is new each time."""
_LAST_STORE_TIMEOUT_S = 0.5
"""How long a stuck disk may delay the agent's end."""


class ReportRecorder(aio.Service):
    """Reads the reports of this host's workers. Their curves go to `curves_path`, if it is set."""

    def __init__(
        self, curves_path: str, event_log: EventLog, announcer: NonFiniteAnnouncer
    ) -> None:
        super().__init__("reports")
        self._curves_path = curves_path
        self._event_log = event_log
        self._announcer = announcer
        self._readers: dict[str, tuple[WorkerSpec, ProgressReader]] = {}
        """By peer name, each worker process that runs."""
        self._curves = MetricHistory()
        self._has_unstored_points = False
        self._store_lock = asyncio.Lock()

    def follow(self, spec: WorkerSpec) -> None:
        """Begin to read the reports of a worker process."""
        self._readers[spec.peer] = (spec, ProgressReader(spec))

    def finish(self, spec: WorkerSpec) -> int | None:
        """Read the last reports of a process that has exited, and return its last step."""
        _, reader = self._readers.pop(spec.peer)
        self._read_news(spec, reader)
        self._curves.note_exit(spec.info.name)
        return reader.step

    async def _on_start(self) -> None:
        self.serve(self._keep_reading(), "read")
        if self._curves_path:
            self.serve(self._keep_storing(), "store")

    async def _on_close(self) -> None:
        for spec, reader in self._readers.values():
            self._read_news(spec, reader)
        await aio.wait_at_most(_LAST_STORE_TIMEOUT_S, self._store_curves())

    async def _keep_reading(self) -> None:
        while True:
            await asyncio.sleep(_READ_INTERVAL_S)
            for spec, reader in list(self._readers.values()):
                self._read_news(spec, reader)
                await asyncio.sleep(0)  # Many busy workers must not hold up the heartbeats.

    def _read_news(self, spec: WorkerSpec, reader: ProgressReader) -> None:
        """Record what a worker has reported since the last reading."""
        try:
            points, non_finite = reader.read_news()
            if non_finite:
                events = [make_non_finite_event(spec, found) for found in non_finite]
                for event in events:
                    self._event_log.append(event)
                self._announcer.announce(events)
            if points and self._curves_path:
                self._curves.add(spec.info, spec.incarnation, points)
                self._has_unstored_points = True
        except Exception:  # The history must never end a job.
            logger.exception("cannot record the reports of %s", spec.info.name)

    async def _keep_storing(self) -> None:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        while True:
            interval_s = (clock() - started_at) * _STORE_INTERVAL_PER_AGE
            await asyncio.sleep(min(max(interval_s, _MIN_STORE_INTERVAL_S), _MAX_STORE_INTERVAL_S))
            await self._store_curves()

    async def _store_curves(self) -> None:
        """Replace the file of curves, if there are new points. A failure is tried again later."""
        async with self._store_lock:
            if not self._has_unstored_points:
                return
            self._has_unstored_points = False
            try:
                content = self._curves.encode()
                # Without a timeout, a stuck disk holds one thread and not one for each attempt.
                await run_on_disk(
                    history_files.replace_file, self._curves_path, content, timeout_s=math.inf
                )
            except Exception as error:  # noqa: BLE001 - the history must never end a job
                logger.info("cannot write %s: %s", self._curves_path, error)
                self._has_unstored_points = True
