"""Prints pieces of log files as whole lines, each with its rank as a prefix or as JSON.

On a terminal it also draws the progress bars of a running job below the lines. Elsewhere it
prints their state now and then, and at the end.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, cast

from runtime.processes.stdio.lines import (
    BAR_SAMPLE_INTERVAL_S,
    BARS_SUFFIX,
    LineFormatter,
    OpenRowSampler,
)
from runtime.processes.stdio.ptys import TerminalSize
from runtime.processes.stdio.records import OpenRows, StreamId, StreamName
from runtime.processes.stdio.screen import TICK_INTERVAL_S, Screen
from runtime.status.bar_area import BarArea
from runtime.status.logfiles import LogPiece

_FIRST_ROLE_COLOUR = 36
"""The first role gets this ANSI colour (cyan). Further roles count down from it."""
_COLOUR_COUNT = 6
_BAR_SAMPLE_MARK = b" [in progress]\n"
_FIRST_BAR_SAMPLE_S = 1.0


class _StreamKey(NamedTuple):
    """The identity of one worker's stdout or stderr, across its attempts on one host."""

    host: str
    role: str
    rank: int
    stream: str


@dataclass
class _OpenLog:
    """The attempt whose log is being printed, and its unfinished lines."""

    attempt: int
    screen: Screen
    sampler: OpenRowSampler
    formatter: LineFormatter
    shown_text: bytes = b""
    """The last text without a line feed that has been printed."""


class LogPrinter:
    """Joins pieces of log files into lines, and passes whole lines to `write`.

    A printer that has `measure_terminal` draws progress bars in place.
    """

    def __init__(
        self,
        write: Callable[[bytes], None],
        *,
        several_hosts: bool = False,
        colour: bool = False,
        as_json: bool = False,
        measure_terminal: Callable[[], TerminalSize] | None = None,
    ) -> None:
        self._write = write
        self._has_several_hosts = several_hosts
        self._colour = colour
        self._as_json = as_json
        self._measure_terminal = measure_terminal
        self._bars = BarArea()
        self._unprinted_bars: dict[_StreamKey, LogPiece] = {}
        """The newest bars of each stream, if they cannot be drawn in place."""
        self._open_logs: dict[_StreamKey, _OpenLog] = {}
        self._role_numbers: dict[str, int] = {}

    def show(self, host: str, piece: LogPiece) -> None:
        """Print the lines that this piece completes, or draw the bars that it has."""
        key = _StreamKey(host, piece.role, piece.rank, piece.stream)
        is_bars = piece.stream.endswith(BARS_SUFFIX)
        if is_bars and self._measure_terminal is None:
            self._unprinted_bars[key._replace(stream=key.stream.removesuffix(BARS_SUFFIX))] = piece
        elif is_bars:
            self._update_bars(key, piece)
        else:
            log = self._find_or_open_log(key, piece.attempt)
            self._print(key, log, log.screen.feed(piece.data))
        self._draw_bars()

    async def show_unfinished(self) -> None:
        """Print prompts and other text that gets no line feed, until cancelled."""
        loop = asyncio.get_running_loop()
        bars_due_at = loop.time() + _FIRST_BAR_SAMPLE_S
        while True:
            await asyncio.sleep(TICK_INTERVAL_S)
            if self._unprinted_bars and loop.time() >= bars_due_at:
                bars_due_at = loop.time() + BAR_SAMPLE_INTERVAL_S
                self._print_bars()
            for key, log in self._open_logs.items():
                self._print(key, log, log.screen.tick())
                self._print(key, log, log.sampler.take_bars(loop.time()))
                text = log.sampler.take_text(loop.time())
                if text:
                    self._print(key, log, text, is_last=True)
                    log.shown_text = text
            self._draw_bars()

    def erase_bars(self) -> None:
        """Take the progress bars off the screen, so that something else can be printed."""
        if self._bars.is_drawn:
            self._write(self._bars.erase())

    def end(self) -> bool:
        """Print the lines that are still unfinished. Return whether there was any output at all."""
        for key, log in self._open_logs.items():
            self._end_log(key, log)
        self._print_bars()
        return bool(self._open_logs)

    def _print_bars(self) -> None:
        """Print the state of the bars that have changed, as lines."""
        for key, piece in self._unprinted_bars.items():
            log = self._open_logs.get(key)
            is_current = log is None or log.attempt <= piece.attempt
            if piece.data and is_current:
                log = self._find_or_open_log(key, piece.attempt)
                self._print(key, log, piece.data.replace(b"\n", _BAR_SAMPLE_MARK))
        self._unprinted_bars.clear()

    def _find_or_open_log(self, key: _StreamKey, attempt: int) -> _OpenLog:
        """Return the log of this attempt, and end that of an earlier one."""
        log = self._open_logs.get(key)
        if log is not None:
            if log.attempt == attempt:
                return log
            self._end_log(key, log)
        screen = Screen()
        log = _OpenLog(attempt, screen, OpenRowSampler(screen), self._make_formatter(key))
        self._open_logs[key] = log
        return log

    def _end_log(self, key: _StreamKey, log: _OpenLog) -> None:
        rest = log.screen.end()
        if rest != log.shown_text:
            self._print(key, log, rest, is_last=True)

    def _make_formatter(self, key: _StreamKey) -> LineFormatter:
        is_terminal = self._measure_terminal is not None
        return LineFormatter(partial(self._format_prefix, key), for_terminal=is_terminal)

    def _update_bars(self, key: _StreamKey, piece: LogPiece) -> None:
        name = cast(StreamName, piece.stream.removesuffix(BARS_SUFFIX))
        rows = self._make_formatter(key).format_rows(piece.data.splitlines())
        # Always use attempt 0 in the key, so that the progress bars of a new attempt replace any
        # that a worker on a lost host has left behind.
        self._bars.update(OpenRows(StreamId(piece.role, piece.rank, 0, name), rows))

    def _draw_bars(self) -> None:
        if self._measure_terminal is not None and self._bars.is_outdated:
            self._write(self._bars.draw(self._measure_terminal()))

    def _print(self, key: _StreamKey, log: _OpenLog, lines: bytes, is_last: bool = False) -> None:
        """Write finished lines, either with a prefix or as one JSON document each."""
        text = log.formatter.format_lines(lines, is_last=is_last)
        if not text:
            return
        self.erase_bars()
        if not self._as_json:
            self._write(text)
            return
        for line in text.decode(errors="backslashreplace")[:-1].split("\n"):
            document = {
                "host": key.host,
                "role": key.role,
                "rank": key.rank,
                "attempt": log.attempt,
                "stream": key.stream,
                "line": line,
            }
            self._write(json.dumps(document).encode() + b"\n")

    def _format_prefix(self, key: _StreamKey) -> bytes:
        """Return the text that stands before each line of a worker."""
        if self._as_json:
            return b""
        prefix = f"[{key.role} {key.rank}] "
        if self._has_several_hosts and key.host:
            prefix = f"[{key.role} {key.rank} {key.host}] "
        if self._colour:
            number = self._role_numbers.setdefault(key.role, len(self._role_numbers))
            colour = _FIRST_ROLE_COLOUR - number % _COLOUR_COUNT
            prefix = f"\x1b[{colour}m{prefix}\x1b[0m"
        return prefix.encode(errors="backslashreplace")
