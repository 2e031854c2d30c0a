"""Read what workers print, and send it to their log files and to the launcher's console.

Each worker has two pipes. Their bytes go to the log files unchanged, and to the console as whole
lines with a prefix (`lines.py`). A progress bar appears there as one line per interval.

Nothing is buffered without bound. While the console or the disk cannot take more, the pipes are not
read, and in the end the worker itself waits in its `print`.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from datetime import datetime
from string import Template
from time import monotonic
from typing import Literal, NamedTuple

from runtime.base import aio
from runtime.processes.lines import LineFormatter, OutputTail
from runtime.processes.logfile import BufferedLogFile

logger = logging.getLogger(__name__)

StreamName = Literal["stdout", "stderr"]

ConsoleSink = Callable[[StreamName, bytes], Awaitable[None]]
"""A function that takes whole, prefixed lines for the console, and returns when it has room."""

_READ_CHUNK_BYTES = 256 * 1024
_SHOW_UNFINISHED_LINES_INTERVAL_S = 1.0
_ANSI_COLOURS = (36, 33, 35, 32, 34, 31)
_OTHER_RANKS_KEY = -1


@dataclass(frozen=True)
class OutputSettings:
    """Where the output of workers goes, and how its lines look on the console."""

    log_dir: str | None = None
    """The job's own log folder, or None for no files."""
    console: Mapping[int, frozenset[str]] = field(default_factory=dict)
    """The streams to show, by local rank. The key -1 stands for other ranks. Empty shows all."""
    prefix: str | None = None
    """The template of `--log-prefix`."""
    timestamp: bool = False
    colour: bool = False
    several_hosts: bool = False

    def shows(self, local_rank: int, stream: StreamName) -> bool:
        """Return whether a worker's stream appears on the console."""
        if not self.console:
            return True
        default_streams = self.console.get(_OTHER_RANKS_KEY, ())
        return stream in self.console.get(local_rank, default_streams)


class OutputSource(NamedTuple):
    """The worker process that some output comes from."""

    role: str
    rank: int
    local_rank: int
    host: str
    attempt: int
    colour: int = 0
    """The position of the role in the job, which selects the colour of its prefix."""


class Capture:
    """Reads the output of one worker process, from its start until its pipes are closed."""

    def __init__(
        self,
        source: OutputSource,
        settings: OutputSettings,
        sink: ConsoleSink,
        open_log_file: Callable[[str], BufferedLogFile],
    ) -> None:
        self._source = source
        self._settings = settings
        self._console_sink = sink
        self._open_log_file = open_log_file
        self.pid = 0
        self.output_at: float | None = None
        """The monotonic time at which the worker has last printed something."""
        self.tails: dict[StreamName, OutputTail] = {"stdout": OutputTail(), "stderr": OutputTail()}
        self._formatters = {name: LineFormatter(self._make_prefix) for name in self.tails}
        self._read_fds: dict[StreamName, int] = {}
        self._readers: set[asyncio.Task[None]] = set()
        self._idle_streams: set[StreamName] = set()
        """The streams from which everything that the worker has written was read."""

    @property
    def folder(self) -> str | None:
        """Return the folder of this process's log files, or None if there are none."""
        log_dir = self._settings.log_dir
        if log_dir is None:
            return None
        source = self._source
        return os.path.join(log_dir, f"attempt_{source.attempt}", source.role, str(source.rank))

    def list_last_lines(self) -> list[str]:
        """Return the last lines of standard error or, if that is empty, of standard output."""
        return self.tails["stderr"].list_lines() or self.tails["stdout"].list_lines()

    def open(self) -> tuple[int, int]:
        """Make the pipes. Return the worker's stdout and stderr, which the caller must close."""
        self._read_fds["stdout"], stdout = os.pipe()
        self._read_fds["stderr"], stderr = os.pipe()
        return stdout, stderr

    def run(self, service: aio.Service) -> None:
        """Start reading the pipes, in tasks of `service`."""
        source = self._source
        for name, fd in self._read_fds.items():
            task = service.spawn(self._copy_stream(name, fd), f"{source.role}-{source.rank} {name}")
            self._readers.add(task)

    async def wait(self, timeout: float) -> bool:
        """Wait until both pipes are closed. Return False if one is still open after `timeout`."""
        if not self._readers:
            return True
        _, pending = await asyncio.wait(self._readers, timeout=timeout)
        return not pending

    async def show_unfinished(self) -> None:
        """Show output that has no line feed yet, such as a progress bar, on the console."""
        for name in tuple(self._idle_streams):
            text = self._formatters[name].take_unfinished()
            if text and self._settings.shows(self._source.local_rank, name):
                await self._console_sink(name, text)

    async def _copy_stream(self, name: StreamName, fd: int) -> None:
        """Copy one pipe to its tail, its log file and the console, until the pipe is closed."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(limit=_READ_CHUNK_BYTES)
        transport, _ = await loop.connect_read_pipe(
            lambda: asyncio.StreamReaderProtocol(reader), os.fdopen(fd, "rb", 0)
        )
        file = None
        if self.folder:
            file = self._open_log_file(f"{self.folder}/{name}.log")
        is_shown = self._settings.shows(self._source.local_rank, name)
        formatter = self._formatters[name]
        tail = self.tails[name]
        try:
            while data := await self._read_chunk(name, reader):
                self.output_at = monotonic()
                tail.feed(data)
                if file is not None:
                    await file.write(data)
                lines = formatter.feed(data)
                if lines and is_shown:
                    await self._console_sink(name, lines)
        finally:
            transport.close()
            if file is not None:
                file.end()
            last_line = formatter.end()
            if last_line and is_shown:
                await self._console_sink(name, last_line)

    async def _read_chunk(self, name: StreamName, reader: asyncio.StreamReader) -> bytes:
        self._idle_streams.add(name)
        try:
            return await reader.read(_READ_CHUNK_BYTES)
        finally:
            self._idle_streams.discard(name)

    def _make_prefix(self) -> bytes:
        """Return the prefix for the lines that are shown now."""
        source = self._source
        settings = self._settings
        time = ""
        if settings.timestamp or (settings.prefix and "time" in settings.prefix):
            time = datetime.now().astimezone().isoformat(sep=" ", timespec="milliseconds")

        if settings.prefix is not None:
            prefix = Template(settings.prefix).safe_substitute(
                role=source.role,
                rank=source.rank,
                local_rank=source.local_rank,
                host=source.host,
                pid=self.pid,
                time=time,
            )
        else:
            host = f" {source.host}" if settings.several_hosts else ""
            stamp = f"{time} " if settings.timestamp else ""
            prefix = f"{stamp}[{source.role} {source.rank}{host}] "

        if settings.colour and prefix:
            colour = _ANSI_COLOURS[source.colour % len(_ANSI_COLOURS)]
            prefix = f"\x1b[{colour}m{prefix}\x1b[0m"
        return prefix.encode(errors="backslashreplace")


class Outputs(aio.Service):
    """Owns the captures of all workers on this host, and the tasks that read their pipes."""

    def __init__(self, settings: OutputSettings, sink: ConsoleSink) -> None:
        super().__init__("output", close_timeout=1.0)
        self._settings = settings
        self._console_sink = sink
        self._executor = ThreadPoolExecutor(4, thread_name_prefix="log-writer")
        self._captures: set[Capture] = set()
        self._log_file_tasks: set[asyncio.Task[None]] = set()
        self.first_loss = ""
        """A text for the user about the first output that went missing, or "" if none did."""

    def capture(self, source: OutputSource) -> Capture:
        """Return a new `Capture` for the output of a worker that is to be started. Call its `open`
        and `run` next.
        """
        capture = Capture(source, self._settings, self._console_sink, self._open_log_file)
        self._captures.add(capture)
        return capture

    def forget(self, capture: Capture) -> None:
        """Drop the capture of a process that has exited and whose pipes have been read."""
        self._captures.discard(capture)

    async def drain(self, timeout: float) -> bool:
        """Wait until all pipes are closed. Return False if one is still open after `timeout`."""
        closed = [await capture.wait(timeout) for capture in tuple(self._captures)]
        return all(closed)

    async def flush(self, timeout: float) -> None:
        """Wait until the log files have all the output. Call `drain` first."""
        if not self._log_file_tasks:
            return
        _, pending = await asyncio.wait(self._log_file_tasks, timeout=timeout)
        if pending:
            self._report_lost_output(
                f"output may be missing in {self._settings.log_dir}: the disk does not answer"
            )

    def _open_log_file(self, path: str) -> BufferedLogFile:
        file = BufferedLogFile(path, self._executor, self._report_lost_output)
        task = self.spawn(file.run(), path)
        self._log_file_tasks.add(task)
        task.add_done_callback(self._log_file_tasks.discard)
        return file

    def _report_lost_output(self, text: str) -> None:
        logger.warning("%s; --log-dir chooses another place", text)
        self.first_loss = self.first_loss or text

    async def _on_start(self) -> None:
        self.serve(self._show_unfinished_lines(), "unfinished lines")

    async def _show_unfinished_lines(self) -> None:
        while True:
            await asyncio.sleep(_SHOW_UNFINISHED_LINES_INTERVAL_S)
            for capture in tuple(self._captures):
                await capture.show_unfinished()

    async def _on_close(self) -> None:
        self._executor.shutdown(wait=False)
