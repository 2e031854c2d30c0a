"""Read what workers print, and send it to their log files and to the launcher's console.

Each worker has two pipes, which `streams.py` copies. If the launcher shows a stream on a terminal,
a pseudo-terminal takes the place of that pipe.

Nothing is buffered without bound. While the console or the disk cannot take more, the pipes are not
read, and in the end the worker itself waits in its `print`. What a worker has left in its pipes at
its exit does not wait for the console, so its log and its last lines are complete at once.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from datetime import datetime
from string import Template
from typing import NamedTuple

from runtime.base.concurrency import aio
from runtime.base.text.columns import count_columns, sanitize
from runtime.processes.stdio.logfile import BufferedLogFile
from runtime.processes.stdio.probe_lines import ProbeLineFilter
from runtime.processes.stdio.ptys import TerminalSize, open_pty
from runtime.processes.stdio.records import OutputSettings, StreamId, StreamName
from runtime.processes.stdio.streams import ConsoleSink, StreamCopier

logger = logging.getLogger(__name__)

_MIN_PTY_COLUMNS = 20
_ANSI_COLOURS = (36, 33, 35, 32, 34, 31)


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
        on_closed: Callable[[Capture], None],
    ) -> None:
        self._on_closed = on_closed
        self._source = source
        self._settings = settings
        self._console_sink = sink
        self._open_log_file = open_log_file
        self.pid = 0
        self.probe_lines = ProbeLineFilter()
        self._terminal_size = settings.terminal_size
        self._copiers: dict[StreamName, StreamCopier] = {}
        """This is empty again once both pipes are closed."""
        self._readers: set[asyncio.Task[None]] = set()
        self._last_lines: list[str] = []

    @property
    def output_at(self) -> float | None:
        """Return the monotonic time at which the worker has last printed something."""
        times = [copier.output_at for copier in self._copiers.values()]
        return max(filter(None, times), default=None)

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
        if not self._copiers:
            return self._last_lines
        stderr_lines = self._copiers["stderr"].list_last_lines()
        return stderr_lines or self._copiers["stdout"].list_last_lines()

    def open(self) -> tuple[int, int]:
        """Make the pipes. Return the worker's stdout and stderr, which the caller must close."""
        stdout = self._open_stream("stdout")
        stderr = self._open_stream("stderr")
        self._copiers["stdout"].other_stream = self._copiers["stderr"]
        self._copiers["stderr"].other_stream = self._copiers["stdout"]
        return stdout, stderr

    def run(self, service: aio.Service) -> None:
        """Start reading the pipes, in tasks of `service`."""
        source = self._source
        for name in self._copiers:
            task = service.spawn(self._copy_stream(name), f"{source.role}-{source.rank} {name}")
            self._readers.add(task)
            task.add_done_callback(self._forget_reader)

    def resize(self, terminal_size: TerminalSize) -> None:
        """Pass the size of the launcher's terminal on to the worker."""
        self._terminal_size = terminal_size
        for copier in self._copiers.values():
            copier.resize(self._compute_pty_size())

    def read_rest(self) -> None:
        """Copy the rest of the output without waiting for the console. The worker is ending."""
        for copier in self._copiers.values():
            copier.read_rest()

    async def wait(self, timeout: float) -> bool:
        """Read the rest, and wait until both pipes are closed. Return False if one is still open
        after `timeout`.
        """
        self.read_rest()
        if not self._readers:
            return True
        _, pending = await asyncio.wait(self._readers, timeout=timeout)
        return not pending

    def _open_stream(self, name: StreamName) -> int:
        """Make the pipe or pseudo-terminal of one stream, and return the end for the worker."""
        source = self._source
        is_shown = self._settings.shows(source.local_rank, name)
        ends = None
        if is_shown and name in self._settings.terminal_streams:
            # A host has a limited number of pseudo-terminals. If none is left, fall back to a pipe.
            with suppress(OSError):
                ends = open_pty(self._compute_pty_size())
        read_fd, write_fd = ends or os.pipe()

        stream = StreamId(source.role, source.rank, source.attempt, name)
        console = self._console_sink if is_shown else None
        self._copiers[name] = StreamCopier(
            stream, read_fd, console, self._make_prefix, self.probe_lines
        )
        return write_fd

    async def _copy_stream(self, name: StreamName) -> None:
        file = None
        if self.folder:
            file = self._open_log_file(f"{self.folder}/{name}.log")
        await self._copiers[name].run(file)

    def _forget_reader(self, reader: asyncio.Task[None]) -> None:
        """Keep only the last lines once both streams have ended."""
        self._readers.discard(reader)
        if self._readers:
            return
        self._last_lines = self.list_last_lines()
        # Break the reference cycles between the copiers, and between them and this object. An
        # agent's garbage collector would find those only rarely.
        for copier in self._copiers.values():
            copier.other_stream = None
        self._copiers = {}
        self._on_closed(self)

    def _compute_pty_size(self) -> TerminalSize:
        """Return the room that the prefix leaves for the worker's text."""
        prefix_columns = count_columns(sanitize(self._make_prefix().decode()))
        columns = max(_MIN_PTY_COLUMNS, self._terminal_size.columns - prefix_columns)
        return self._terminal_size._replace(columns=columns)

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
        capture = Capture(
            source, self._settings, self._console_sink, self._open_log_file, self._captures.discard
        )
        self._captures.add(capture)
        return capture

    def resize(self, terminal_size: TerminalSize) -> None:
        """Pass a new size of the launcher's terminal on to all workers, present and future."""
        self._settings = replace(self._settings, terminal_size=terminal_size)
        for capture in self._captures:
            capture.resize(terminal_size)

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

    async def _on_close(self) -> None:
        self._executor.shutdown(wait=False)
