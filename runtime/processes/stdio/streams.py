"""Copy one output stream of a worker to its log file and to the launcher's console.

Both get the lines that are finished (`screen.py`). Rows that are still open, such as progress bars,
are shown in place if the console is a terminal. A pipe gets a sample of them now and then.
The log gets each bar once, when it has ended. Until then the bar is in a file beside the log.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Protocol

from runtime.base.concurrency.aio import wait_for_first, wait_until_readable
from runtime.processes.stdio.lines import LineFormatter, OpenRowSampler, OutputTail
from runtime.processes.stdio.logfile import BufferedLogFile
from runtime.processes.stdio.probe_lines import ProbeLineFilter
from runtime.processes.stdio.ptys import PROMPT_ANSWERED, TerminalSize, resize_pty
from runtime.processes.stdio.records import OpenRows, StreamId
from runtime.processes.stdio.screen import TICK_INTERVAL_S, Screen, remove_escape_sequences

_READ_CHUNK_BYTES = 256 * 1024
_MAX_READS_PER_CHUNK = 64
_FILE_UPDATE_INTERVAL_S = 1.0
"""How often the open rows are written to the log folder, where `logs -f` finds them."""
_NESTED_BAR_WAIT_S = 0.03
_MAX_REST_BYTES = 2 * 1024 * 1024
"""More than a pipe holds. A process that goes on printing beyond that has to wait again."""


class ConsoleSink(Protocol):
    """Takes the output that is to appear on the launcher's console."""

    has_room: asyncio.Event
    """This is set while the console is not too far behind."""

    def send_output(self, stream: StreamId, lines: bytes, prefix_size: int) -> None:
        """Send whole lines with prefixes of `prefix_size` bytes."""

    def offer_open_rows(self, open_rows: OpenRows) -> bool:
        """Send the open rows of a stream, unless the console is behind. Return whether it did."""


class StreamCopier:
    """Copies one pipe or pseudo-terminal. `console` is None if the stream is not shown there."""

    def __init__(
        self,
        stream: StreamId,
        read_fd: int,
        console: ConsoleSink | None,
        make_prefix: Callable[[], bytes],
        probe_lines: ProbeLineFilter,
    ) -> None:
        self._stream = stream
        self._read_fd = read_fd
        self._is_closed = False
        self._console = console
        self._is_terminal = os.isatty(read_fd)
        self._screen = Screen()
        self._sampler = OpenRowSampler(self._screen)
        self._formatter = LineFormatter(make_prefix, for_terminal=self._is_terminal)
        self._probe_lines = probe_lines
        self._tail = OutputTail()
        self._file: BufferedLogFile | None = None
        self._write_lock = asyncio.Lock()
        """Keeps the lines in order, since the task of `other_stream` writes some of them."""
        self._rest_bytes = 0
        """How much may still be read without waiting for the console."""
        self._is_reading_rest = asyncio.Event()

        # What has been written of the open rows so far.
        self._text_in_file = b""
        self._text_on_console = b""
        self._rows_on_terminal: list[bytes] = []
        self._bars_in_file: list[bytes] = []
        self._next_file_update_at = 0.0

        self.other_stream: StreamCopier | None = None
        """The copier of the same worker's other stream."""
        self.output_at: float | None = None
        """The monotonic time at which the stream has last had output."""

    def list_last_lines(self) -> list[str]:
        """Return the stream's last lines, those that are still open included."""
        open_rows = self._screen.list_bars() or [self._screen.get_unfinished_text()]
        return self._tail.list_lines(unfinished=b"\n".join(open_rows))

    def resize(self, size: TerminalSize) -> None:
        """Set the size that the worker sees, if the stream is a pseudo-terminal."""
        if self._is_terminal and not self._is_closed:
            resize_pty(self._read_fd, size)

    def read_rest(self) -> None:
        """Copy the last output of a worker that is ending, however far the console is behind."""
        self._rest_bytes = _MAX_REST_BYTES
        self._is_reading_rest.set()

    async def run(self, file: BufferedLogFile | None) -> None:
        """Copy the stream until all of its writers have closed it. Then close it, and `file`."""
        self._file = file
        try:
            os.set_blocking(self._read_fd, False)
            await self._copy_until_end()
        finally:
            self._is_closed = True
            os.close(self._read_fd)
            try:
                await self._write_finished(self._screen.end(), is_last=True)
                self._update_bars_file()
            finally:
                if file is not None:
                    file.end()

    async def _copy_until_end(self) -> None:
        """Read and write the stream, and tick for as long as anything is open."""
        loop = asyncio.get_running_loop()
        next_tick_at: float | None = None
        while (data := await _read_before(self._read_fd, next_tick_at)) != b"":
            if data is not None:
                await self._handle_output(data)
                await self._wait_for_console(len(data))
            if next_tick_at is not None and loop.time() >= next_tick_at:
                await self._tick(loop.time())
                next_tick_at = None

            needs_ticks = self._screen.has_open_rows or self._rows_on_terminal or self._bars_in_file
            if not needs_ticks:
                self._sampler.restart_delays()
                next_tick_at = None
            elif next_tick_at is None:
                next_tick_at = loop.time() + TICK_INTERVAL_S

    async def _wait_for_console(self, read_bytes: int) -> None:
        """Hold the next read back while the console is behind, and with it the worker."""
        self._rest_bytes -= read_bytes
        if self._rest_bytes > 0:
            return
        self._is_reading_rest.clear()
        if self._console is not None and not self._console.has_room.is_set():
            await wait_for_first(self._console.has_room.wait(), self._is_reading_rest.wait())

    async def _handle_output(self, data: bytes) -> None:
        self.output_at = monotonic()
        if self.other_stream is not None:
            await self.other_stream._write_finished_bars()
        if self._is_terminal:
            *answered_parts, data = data.split(PROMPT_ANSWERED)
            for part in answered_parts:
                await self._write_finished(self._screen.feed(part))
                await self._end_answered_prompt()
        await self._write_finished(self._screen.feed(data))

    async def _write_finished_bars(self) -> None:
        """Write the bars that have just finished, ahead of the other stream's next line."""
        if not self._screen.is_cursor_below_rows:
            return
        if self._screen.has_moved_up_lately:
            # Wait a moment for more output before finishing the bars. On its way to a nested bar,
            # tqdm prints the same line feed as at the end of a bar.
            last_output_at = self.output_at
            await asyncio.sleep(_NESTED_BAR_WAIT_S)
            if self.output_at != last_output_at:
                return
        await self._write_finished(self._screen.finish_passed_rows())

    async def _end_answered_prompt(self) -> None:
        """Finish a prompt in the log file only. The terminal has it already, with the answer."""
        if self._screen.get_unfinished_text():
            async with self._write_lock:
                await self._write_to_file(self._screen.end() + b"\n")
            if self._console is not None:
                self._console.offer_open_rows(OpenRows(self._stream, [], was_answered=True))
            self._rows_on_terminal = []

    async def _tick(self, now: float) -> None:
        """Write the rows that time has finished, and show those that are still open."""
        await self._write_finished(self._screen.tick())
        self._update_terminal()
        async with self._write_lock:
            if now >= self._next_file_update_at:
                self._next_file_update_at = now + _FILE_UPDATE_INTERVAL_S
                self._update_bars_file()
                await self._write_to_file(self._screen.get_unfinished_text(), is_open=True)

            if not self._is_terminal:
                bars = self._sampler.take_bars(now)
                text = self._sampler.take_text(now)
                self._text_on_console = text or self._text_on_console
                self._write_to_console(bars or text, is_last=True)

    async def _write_finished(self, lines: bytes, *, is_last: bool = False) -> None:
        """Write finished lines to the tail, the log file and the console."""
        if lines:
            async with self._write_lock:
                shown_lines = self._probe_lines.filter(lines)
                self._tail.feed(shown_lines)
                await self._write_to_file(lines)
                if self._bars_in_file and not self._screen.has_open_rows:
                    self._update_bars_file()  # Otherwise readers would see an ended bar twice.
                # Do not repeat text that the console has already shown while the line was
                # unfinished, which can happen at the stream's end.
                if lines != self._text_on_console:
                    self._write_to_console(shown_lines, is_last=is_last)
                self._text_on_console = b""
        if self._rows_on_terminal and (lines or is_last):
            # Redraw the unfinished rows, such as progress bars, now. Otherwise the terminal would
            # briefly show these lines twice, both as finished and as unfinished.
            self._update_terminal()

    async def _write_to_file(self, text: bytes, *, is_open: bool = False) -> None:
        """Append text that begins at the start of a line, of which the file may have a part.

        `is_open` says that the text is an unfinished line, which will come again when it has grown.
        """
        if self._file is None or not text:
            return
        if text.startswith(self._text_in_file):
            new_text = text.removeprefix(self._text_in_file)
        else:
            new_text = b"\n" + text  # The unfinished line in the file has been drawn over.
        self._text_in_file = text if is_open else b""
        if new_text:
            await self._file.write(self._clean_for_file(new_text))

    def _write_to_console(self, lines: bytes, *, is_last: bool) -> None:
        if self._console is not None and lines:
            formatted = self._formatter.format_lines(lines, is_last=is_last)
            self._console.send_output(self._stream, formatted, self._formatter.prefix_size)

    def _update_terminal(self) -> None:
        """Send the open rows to the launcher's terminal, if they have changed."""
        if self._console is None or not self._is_terminal:
            return
        text = self._screen.get_unfinished_text()
        rows = [text] if text else self._screen.list_bars()
        if rows == self._rows_on_terminal:
            return
        open_rows = OpenRows(self._stream, self._formatter.format_rows(rows), is_prompt=bool(text))
        if self._console.offer_open_rows(open_rows):
            self._rows_on_terminal = rows

    def _update_bars_file(self) -> None:
        bars = self._screen.list_bars()
        if self._file is not None and bars != self._bars_in_file:
            self._bars_in_file = bars
            self._file.replace_bars(b"".join(row + b"\n" for row in bars))

    def _clean_for_file(self, text: bytes) -> bytes:
        """Remove the colours that the worker has only used because it prints to a terminal."""
        return remove_escape_sequences(text) if self._is_terminal else text


async def _read_before(fd: int, deadline: float | None) -> bytes | None:
    """Return the next bytes, b"" at the stream's end, or None at the loop time `deadline`."""
    with suppress(TimeoutError):
        async with asyncio.timeout_at(deadline):
            await wait_until_readable(fd)
    return _read_available(fd)


def _read_available(fd: int) -> bytes | None:
    """Return a chunk of what can be read at once, b"" at the stream's end, or None for nothing.

    A pseudo-terminal gives only 4 KiB a read. Handling each on its own would be three times slower.
    """
    data = bytearray()
    for _ in range(_MAX_READS_PER_CHUNK):
        try:
            piece = os.read(fd, _READ_CHUNK_BYTES)
        except BlockingIOError:
            return bytes(data) or None
        except OSError:  # A pseudo-terminal ends with EIO.
            break
        data += piece
        if not piece or len(data) >= _READ_CHUNK_BYTES:
            break
    return bytes(data)
