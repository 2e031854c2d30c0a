"""Declare what agents and launchers tell each other about the output of workers."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from runtime.processes.stdio.ptys import TerminalSize

StreamName = Literal["stdout", "stderr"]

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
    terminal_streams: frozenset[str] = frozenset()
    """The streams that the launcher writes to a terminal."""
    terminal_size: TerminalSize = field(default_factory=TerminalSize)
    """The size of that terminal."""

    def shows(self, local_rank: int, stream: StreamName) -> bool:
        """Return whether a worker's stream appears on the console."""
        if not self.console:
            return True
        default_streams = self.console.get(_OTHER_RANKS_KEY, ())
        return stream in self.console.get(local_rank, default_streams)


class StreamId(NamedTuple):
    """The identity of one stream of one worker process. A terminal sorts bars by it."""

    role: str
    rank: int
    attempt: int
    name: StreamName


class OpenRows(NamedTuple):
    """What a terminal shows of one stream below all finished lines. Each row has its prefix."""

    stream: StreamId
    rows: list[bytes]
    is_prompt: bool = False
    """The only row is plain text, at whose end the cursor belongs."""
    was_answered: bool = False
    """There are no rows, and the last prompt must not be erased: the user has typed behind it."""
