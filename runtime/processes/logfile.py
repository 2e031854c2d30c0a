"""One log file of a worker. A slow disk slows the worker down; one that is full or hangs costs only output, which is told."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress

from runtime.processes.disks import STUCK_S

_AHEAD_BYTES = 1024 * 1024
_MARK = "\n[runtime: output is missing here: {}]\n"


class LogFile:
    """`run` writes what `write` is given, on a thread of `writer`. `lost` is told once if output goes missing."""

    def __init__(self, path: str, writer: Executor, lost: Callable[[str], None]) -> None:
        self._path, self._writer, self._lost = path, writer, lost
        self._waiting = bytearray()
        self._more, self._taken = asyncio.Event(), asyncio.Event()
        self._ended = self._stuck = self._told = False
        self._fd = -1

    async def write(self, data: bytes) -> None:
        """Waits while much is unwritten. When the disk is stuck, `data` is dropped until it answers again."""
        if self._stuck:
            return
        self._waiting += data
        self._more.set()
        if len(self._waiting) > _AHEAD_BYTES:
            self._taken.clear()
            try:
                async with asyncio.timeout(STUCK_S):
                    await self._taken.wait()
            except TimeoutError:
                self._stuck = True
                self._waiting += _MARK.format("the disk did not answer").encode()
                self._tell("the disk does not answer")

    def end(self) -> None:
        """`run` returns when all is written."""
        self._ended = True
        self._more.set()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            data, last = self._waiting, self._ended
            self._waiting, self._stuck = bytearray(), False
            self._more.clear()
            self._taken.set()
            try:
                await loop.run_in_executor(self._writer, self._append, memoryview(data), last)
            except OSError as error:
                self._tell(str(error.strerror))
            if last:
                return
            await self._more.wait()

    def _tell(self, why: str) -> None:
        if not self._told:
            self._told = True
            self._lost(f"output is missing in {self._path}: {why}")

    def _append(self, data: memoryview, last: bool) -> None:
        if self._fd < 0:
            os.makedirs(os.path.dirname(self._path), exist_ok=True)
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        try:
            while data:
                data = data[os.write(self._fd, data) :]
        except OSError as error:
            mark = _MARK.format(error.strerror).encode()
            with suppress(OSError), open(self._path, "r+b") as file:
                file.seek(-len(mark), os.SEEK_END)  # over the last bytes: that needs no space
                file.write(mark)
            raise
        finally:
            if last:
                os.close(self._fd)
