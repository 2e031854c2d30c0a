"""Declare the messages between `peer-runtime debug` and the workers that have stopped in pdb.

The command polls, and no connection lasts. So a terminal can be lost at any moment, and every
request can be sent twice. A *turn* is the time from one typed line to the next, and has a random
id. A line names the turn that it was typed in, and a worker takes the line only during that turn.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field

from runtime.base.messages import Payload, Request

ConsoleState = Literal["waiting", "busy", "stepping", "running"]
"""What a worker does: it waits for a line, runs a typed command, runs its program up to the next
line, or runs its program freely.
"""


class ConsoleQuery(Payload):
    """Ask a worker for the output of the turn `turn` from `offset` on, and perhaps type a line."""

    turn: str = ""
    offset: int = 0
    line: str | None = None
    """A line with its line feed, or "" for the end of input."""
    next_turn: str = ""
    """The id of the turn that `line` begins."""
    interrupts: bool = False
    """Whether to raise `KeyboardInterrupt` in the command of the turn `turn`."""


class ConsoleView(Payload):
    """What a worker's pdb shows."""

    state: ConsoleState
    turn: str
    command: str
    """The prompt and the line that have begun this turn."""
    output: str
    """The whole lines that the asker has not seen yet."""
    offset: int
    """The position in this turn's output at which `output` ends."""
    prompt: str
    place: str
    """The current frame's file and line, as pdb prints them."""


class DebugAnswer(Payload):
    """The view of each worker that has ever stopped, or None if the worker has not answered."""

    views: dict[str, ConsoleView | None]
    silent_hosts: list[str] = field(default_factory=list)
    aliases: dict[str, str] = field(default_factory=dict)
    """The alias of each role that has one."""


class DebugRequest(Request[DebugAnswer], tag="debug"):
    """Ask all workers for their views. A worker that `queries` lacks gets the default query."""

    queries: dict[str, ConsoleQuery]
