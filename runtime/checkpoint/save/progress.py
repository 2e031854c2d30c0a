"""Tell the master that a writer makes progress. The job's end waits for a save while it does."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress

from runtime.base import limits, waits
from runtime.base.concurrency.threads import start_daemon

_PIECE_BYTES = 8 << 20
_REPORT_INTERVAL_S = 2.0


class WriteProgress:
    """The progress of one rank's writer.

    A wait counts as progress if it has a limit of its own, so that the job's end outlasts it. That
    holds for the wait for a file system's cache, and for all that S3 may take.
    """

    def __init__(self, *, is_s3: bool) -> None:
        self._is_s3 = is_s3
        self._work_count = 0

    def note_work(self) -> None:
        self._work_count += 1

    def cut_into_pieces(self, buffers: Iterable[memoryview]) -> Iterator[memoryview]:
        """Yield the same bytes in pieces, and count each piece that the store takes as progress."""
        for buffer in buffers:
            for start in range(0, len(buffer), _PIECE_BYTES):
                self.note_work()
                yield buffer[start : start + _PIECE_BYTES]

    @contextmanager
    def reporting(self, report: Callable[[], object]) -> Iterator[None]:
        """Call `report` after each interval of the block in which there was progress.

        A thread does that, so that the writing never waits for the master.
        """
        has_ended = threading.Event()
        thread = None
        # If no thread can be started, save without reports instead of failing.
        with suppress(limits.ThreadLimitError):
            thread = start_daemon("runtime-progress", self._keep_reporting, report, has_ended)
        try:
            yield
        finally:
            has_ended.set()
            if thread is not None:
                thread.join()

    def _keep_reporting(self, report: Callable[[], object], has_ended: threading.Event) -> None:
        reported_count = 0
        while not has_ended.wait(_REPORT_INTERVAL_S):
            has_worked = self._work_count != reported_count
            reported_count = self._work_count
            if has_worked or self._is_s3 or waits.list_open_waits():
                report()
