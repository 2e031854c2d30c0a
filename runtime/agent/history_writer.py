"""Replace one of this agent's history files now and then, and once more at the agent's end."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable

from runtime.base.concurrency import aio
from runtime.processes.disks import run_on_disk
from runtime.status.history import history_files

logger = logging.getLogger(__name__)

_LAST_STORE_TIMEOUT_S = 0.5
"""How long a stuck disk may delay the agent's end."""


class HistoryWriter(aio.Service):
    """Keeps the file `path` up to date. `encode_news` returns its content, or None if it stays."""

    def __init__(self, path: str, encode_news: Callable[[], bytes | None]) -> None:
        super().__init__("history writer")
        self._path = path
        self._encode_news = encode_news
        self._unstored: bytes | None = None
        self._store_lock = asyncio.Lock()

    async def _on_start(self) -> None:
        self.serve(self._keep_storing(), "store")

    async def _on_close(self) -> None:
        await aio.wait_at_most(_LAST_STORE_TIMEOUT_S, self._store())

    async def _keep_storing(self) -> None:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        while True:
            await asyncio.sleep(history_files.choose_store_interval(clock() - started_at))
            await self._store()

    async def _store(self) -> None:
        """Replace the file, if there is news. A failure is tried again later."""
        async with self._store_lock:
            try:
                self._unstored = self._encode_news() or self._unstored
                if self._unstored is None:
                    return
                # Wait without a timeout. With one, each new attempt would leave another thread
                # hanging on a stuck disk.
                await run_on_disk(
                    history_files.replace_file, self._path, self._unstored, timeout_s=math.inf
                )
                self._unstored = None
            except Exception as error:  # noqa: BLE001 - the history must never end a job
                logger.info("cannot write %s: %s", self._path, error)
