"""Prints pieces of log files as whole lines, each with its rank as a prefix or as JSON."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from runtime.processes.lines import LineFormatter
from runtime.status.logfiles import LogPiece

_UNFINISHED_LINE_INTERVAL_S = 1.0
_FIRST_ROLE_COLOUR = 36
"""The first role gets this ANSI colour (cyan). Further roles count down from it."""
_COLOUR_COUNT = 6


class _StreamKey(NamedTuple):
    """The identity of one worker's stdout or stderr, across its attempts on one host."""

    host: str
    role: str
    rank: int
    stream: str


class _OpenLog(NamedTuple):
    """The attempt whose log is being printed, and the buffer with its unfinished line."""

    attempt: int
    lines: LineFormatter


class LogPrinter:
    """Joins pieces of log files into lines, and passes whole lines to `write`."""

    def __init__(
        self,
        write: Callable[[bytes], None],
        *,
        several_hosts: bool = False,
        colour: bool = False,
        as_json: bool = False,
    ) -> None:
        self._write = write
        self._has_several_hosts = several_hosts
        self._colour = colour
        self._as_json = as_json
        self._open_logs: dict[_StreamKey, _OpenLog] = {}
        self._coloured_roles: list[str] = []

    def show(self, host: str, piece: LogPiece) -> None:
        """Print the lines that this piece completes."""
        key = _StreamKey(host, piece.role, piece.rank, piece.stream)
        log = self._open_logs.get(key)
        if log is not None and log.attempt != piece.attempt:
            self._print(key, log.attempt, log.lines.end())
            log = None
        if log is None:
            log = _OpenLog(piece.attempt, LineFormatter(partial(self._format_prefix, key)))
            self._open_logs[key] = log
        self._print(key, log.attempt, log.lines.feed(piece.data))

    async def show_unfinished(self) -> None:
        """Print the current state of progress bars and prompts each second, until cancelled."""
        while True:
            await asyncio.sleep(_UNFINISHED_LINE_INTERVAL_S)
            for key, log in self._open_logs.items():
                self._print(key, log.attempt, log.lines.take_unfinished())

    def end(self) -> bool:
        """Print the lines that are still unfinished. Return whether there was any output at all."""
        for key, log in self._open_logs.items():
            self._print(key, log.attempt, log.lines.end())
        return bool(self._open_logs)

    def _print(self, key: _StreamKey, attempt: int, text: bytes) -> None:
        """Write whole lines, either as they are or as one JSON document each."""
        if not text:
            return
        if not self._as_json:
            self._write(text)
            return
        for line in text.decode(errors="backslashreplace")[:-1].split("\n"):
            document = {
                "host": key.host,
                "role": key.role,
                "rank": key.rank,
                "attempt": attempt,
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
            if key.role not in self._coloured_roles:
                self._coloured_roles.append(key.role)
            colour = _FIRST_ROLE_COLOUR - self._coloured_roles.index(key.role) % _COLOUR_COUNT
            prefix = f"\x1b[{colour}m{prefix}\x1b[0m"
        return prefix.encode(errors="backslashreplace")
