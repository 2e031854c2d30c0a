"""Write one log file of a worker without blocking the event loop.

A slow disk slows the worker down. A disk that is full or hangs only costs output, and that loss is
reported. A file that was emptied, removed or renamed from outside goes on under its own name.

Beside `stderr.log`, the file `stderr.bars` has the current state of the stream's progress bars, for
`logs -f`. It exists only while there are any.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Executor
from contextlib import suppress

from runtime.processes.disks import STUCK_S, make_folder_in_logs, replace_file
from runtime.processes.stdio.lines import BARS_SUFFIX

_MAX_BUFFERED_BYTES = 1024 * 1024
_MISSING_OUTPUT_MARKER = "\n[runtime: output is missing here: {}]\n"


class BufferedLogFile:
    """A log file whose buffer `write` fills, and `run` empties on a thread.

    `on_loss` is called with a text for the user the first time that output goes missing.
    """

    def __init__(self, path: str, executor: Executor, on_loss: Callable[[str], None]) -> None:
        self._path = path
        self._executor = executor
        self._on_loss = on_loss
        self._buffer = bytearray()
        self._new_bars: bytes | None = None
        self._has_work = asyncio.Event()
        self._buffer_taken = asyncio.Event()
        self._has_ended = False
        self._is_disk_stuck = False
        self._has_reported_lost_output = False
        self._fd = -1

    async def write(self, data: bytes) -> None:
        """Buffer `data`, and wait if the buffer is full. Drop it while the disk is stuck."""
        if self._is_disk_stuck:
            return
        self._buffer += data
        self._has_work.set()
        if len(self._buffer) > _MAX_BUFFERED_BYTES:
            self._buffer_taken.clear()
            try:
                async with asyncio.timeout(STUCK_S):
                    await self._buffer_taken.wait()
            except TimeoutError:
                self._is_disk_stuck = True
                self._buffer += _MISSING_OUTPUT_MARKER.format("the disk did not answer").encode()
                self._report_lost_output("the disk does not answer")

    def replace_bars(self, lines: bytes) -> None:
        """Have `run` store the current state of the progress bars, or remove it if it is empty."""
        self._new_bars = lines
        self._has_work.set()

    def end(self) -> None:
        """Make `run` return once it has written everything."""
        self._has_ended = True
        self._has_work.set()

    async def run(self) -> None:
        """Write the buffer to the file whenever it has data, until `end` is called."""
        loop = asyncio.get_running_loop()
        while True:
            data = self._buffer
            is_last = self._has_ended
            bars = self._new_bars
            self._buffer = bytearray()
            self._new_bars = None
            self._is_disk_stuck = False
            self._has_work.clear()
            self._buffer_taken.set()
            try:
                await loop.run_in_executor(
                    self._executor, self._append_to_file, memoryview(data), is_last
                )
            except OSError as error:
                self._report_lost_output(str(error.strerror))
            if bars is not None:
                # Ignore a failure, since the log itself gets the bars' final state anyway.
                with suppress(OSError):
                    await loop.run_in_executor(self._executor, self._store_bars, bars)
            if is_last:
                return
            await self._has_work.wait()

    def _report_lost_output(self, reason: str) -> None:
        if not self._has_reported_lost_output:
            self._has_reported_lost_output = True
            self._on_loss(f"output is missing in {self._path}: {reason}")

    def _store_bars(self, lines: bytes) -> None:
        """Replace the file of the bars in one step. This runs on a thread."""
        path = self._path.removesuffix(".log") + BARS_SUFFIX
        if not lines:
            os.unlink(path)
            return
        replace_file(path, lines)

    def _append_to_file(self, data: memoryview, is_last: bool) -> None:
        """Append to the file, and mark the gap if that fails. This runs on a thread."""
        is_in_place = False
        with suppress(OSError):
            is_in_place = os.path.samefile(self._path, self._fd)
        if data and self._fd >= 0 and not is_in_place:
            with suppress(OSError):  # NFS may report here that another host has removed the file.
                os.close(self._fd)
            self._fd = -1
        if self._fd < 0:
            make_folder_in_logs(os.path.dirname(self._path))
            self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o666)
        try:
            while data:
                written = os.write(self._fd, data)
                data = data[written:]
        except OSError as error:
            # The marker overwrites the last bytes of the file, which needs no free space.
            marker = _MISSING_OUTPUT_MARKER.format(error.strerror).encode()
            with suppress(OSError), open(self._path, "r+b") as file:
                file.seek(-len(marker), os.SEEK_END)
                file.write(marker)
            raise
        finally:
            if is_last:
                os.close(self._fd)
