"""Decide when NCCL is tried again after it has failed, and warn of gloo once for the whole job."""

from __future__ import annotations

import logging
import time
from contextlib import suppress

from runtime.calls.context import Context
from runtime.calls.loops import peer_loop
from runtime.control.kv import PutKey
from runtime.errors import VersionConflict

logger = logging.getLogger(__name__)

_SHORTEST_PAUSE_S = 5.0
_PAUSE_PER_LOST_SECOND = 10
"""With this, the retries after a lasting failure take less than a tenth of the time."""


class NcclPause:
    """The time for which gloo takes NCCL's place. Each further failure doubles it at least."""

    def __init__(self) -> None:
        self._length_s = 0.0
        self._ends_at = 0.0

    def begin(self, lost_s: float) -> None:
        """Begin a pause after an attempt that has failed after `lost_s` seconds."""
        self._length_s = max(2 * self._length_s, _PAUSE_PER_LOST_SECOND * lost_s, _SHORTEST_PAUSE_S)
        self._ends_at = time.monotonic() + self._length_s

    def is_over(self) -> bool:
        """Return whether NCCL is to be tried again."""
        return time.monotonic() >= self._ends_at


def warn_once_in_job(context: Context, subject: str, text: str) -> None:
    """Log a warning, unless a process of the job has warned of `subject`. This does not wait."""

    async def warn_if_first() -> None:
        with suppress(VersionConflict):
            await context.control.ask(PutKey(f"@gloo-warning/{subject}", True, if_version=0))
            logger.warning("%s", text)

    peer_loop.submit(warn_if_first(), context.loop)
