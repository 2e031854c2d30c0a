"""Follow what this host's workers pass to `report()`: keep curves, and notice the first NaN.

A NaN goes into this host's event log, and `non_finite.py` brings it to the screen. The screen also
learns of a restarted trainer that begins anew, since nothing else would show its lost work.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable

from runtime.agent.non_finite import NonFiniteAnnouncer
from runtime.base.concurrency import aio
from runtime.plan.worker_spec import WorkerSpec
from runtime.status.history.event_log import EventLog
from runtime.status.history.metric_history import MetricHistory
from runtime.status.history.non_finite import make_non_finite_event
from runtime.status.progress import ProgressReader

logger = logging.getLogger(__name__)

_READ_INTERVAL_S = 1.0


class ReportRecorder(aio.Service):
    """Reads the reports of this host's workers, and makes curves of them if `keeps_curves`."""

    def __init__(
        self,
        event_log: EventLog,
        announcer: NonFiniteAnnouncer,
        show: Callable[[str], None],
        *,
        keeps_curves: bool,
    ) -> None:
        super().__init__("reports")
        self._keeps_curves = keeps_curves
        self._event_log = event_log
        self._announcer = announcer
        self._show = show
        self._readers: dict[str, tuple[WorkerSpec, ProgressReader]] = {}
        """By peer name, each worker process that runs."""
        self._first_attempts: dict[str, ProgressReader] = {}
        """For rank 0 of each driver role, its first process that has reported several steps."""
        self._curves = MetricHistory()
        self._has_unstored_points = False

    def follow(self, spec: WorkerSpec) -> None:
        """Begin to read the reports of a worker process."""
        self._readers[spec.peer] = (spec, ProgressReader(spec))

    def finish(self, spec: WorkerSpec) -> int | None:
        """Read the last reports of a process that has exited, and return its last step."""
        _, reader = self._readers.pop(spec.peer)
        self._read_news(spec, reader)
        self._curves.note_exit(spec.info.name)
        is_first_driver = spec.info.rank == 0 and spec.job.roles[spec.info.role].driver
        if is_first_driver and reader.step != reader.first_step:
            self._first_attempts.setdefault(spec.info.name, reader)
        return reader.step

    def encode_news(self) -> bytes | None:
        """Return the content of the file of curves, or None if there is no new point."""
        if not self._has_unstored_points:
            return None
        self._has_unstored_points = False
        return self._curves.encode()

    async def _on_start(self) -> None:
        self.serve(self._keep_reading(), "read")

    async def _on_close(self) -> None:
        for spec, reader in self._readers.values():
            self._read_news(spec, reader)

    async def _keep_reading(self) -> None:
        while True:
            await asyncio.sleep(_READ_INTERVAL_S)
            for spec, reader in list(self._readers.values()):
                self._read_news(spec, reader)
                # Yield to the event loop, so that reading many busy workers does not delay the
                # heartbeats.
                await asyncio.sleep(0)

    def _read_news(self, spec: WorkerSpec, reader: ProgressReader) -> None:
        """Record what a worker has reported since the last reading."""
        try:
            had_reported = reader.first_step is not None
            points, non_finite = reader.read_news()
            if not had_reported:
                self._tell_if_steps_begin_anew(spec, reader)
            if non_finite:
                events = [make_non_finite_event(spec, found) for found in non_finite]
                for event in events:
                    self._event_log.append(event)
                self._announcer.announce(events)
            if points and self._keeps_curves:
                self._curves.add(spec.info, spec.incarnation, points)
                self._has_unstored_points = True
        except Exception:  # The history must never end a job.
            logger.exception("cannot record the reports of %s", spec.info.name)

    def _tell_if_steps_begin_anew(self, spec: WorkerSpec, reader: ProgressReader) -> None:
        earlier = self._first_attempts.get(spec.info.name)
        if earlier is not None and reader.first_step == earlier.first_step:
            self._show(
                f"{spec.info.role} begins again at step {reader.first_step}, though it had reached "
                f"step {earlier.step}: it has saved no checkpoint since then, or does not load it"
            )
