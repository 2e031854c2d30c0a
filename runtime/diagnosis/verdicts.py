"""Declare a *verdict*: whether a job stands still, who is waited for, and by whom.

The manual calls a verdict a hang report. Its fields are the keys of `peer-runtime why --json` and
of the event log, so their names must stay.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal

from msgspec import UNSET, UnsetType, field
from msgspec.structs import replace

from runtime.base.messages import Payload
from runtime.base.wait_records import QueueLevel
from runtime.diagnosis.worker_state import StackFrame

VerdictKind = Literal["none", "busy", "slow", "stall", "hang", "mismatch", "deadlock", "failed"]
"""A "stall" looks like a hang, but may as well be a pause. Its culprits are not called guilty."""

MAX_NAME_RANGES = 4
"""A verdict's text names so many ranges of ranks, and counts the other workers."""

DEADLOCK_KINDS = ("mismatch", "deadlock")
"""The verdicts in which workers wait for each other, so that waiting longer cannot help."""


class Culprit(Payload, omit_defaults=False):
    """A worker that the others wait for, or that is slow, or that has failed first."""

    worker: str
    host: str
    pid: int | None
    state: str
    """What the process is doing, such as "asleep", "holds the GIL" or "stopped"."""
    file: str | None = None
    """The file of the innermost frame of the user's own code. `line` and `function` go with it."""
    line: int | None = None
    function: str | None = None
    detail: str = ""
    """What else was seen, such as "no CPU, same line in 3 samples"."""
    frames: tuple[StackFrame, ...] = ()
    """The frames of the user's own code, with the innermost first."""

    other_frames: tuple[StackFrame, ...] = ()
    """Where the worker's other threads, tasks and children stand in the user's code."""
    inside: str = ""
    """The functions of libraries that the innermost of `frames` has led to, in words."""

    def set_frames(self, frames: tuple[StackFrame, ...]) -> None:
        """Set the frames, and take the file, the line and the function from the innermost one."""
        self.frames = frames
        if frames:
            self.file = frames[0].file
            self.line = frames[0].line
            self.function = frames[0].function


class WorkerWait(Payload, omit_defaults=False):
    """What one worker waits for."""

    worker: str
    kind: str
    what: str
    on: list[str]
    """The workers that it waits for. Thousands of equal waits may share this one list."""
    seconds: float
    frame: StackFrame | None = None
    """The innermost frame of the user's own code at which it waits."""
    detail: str = ""
    """Words that follow `what` on a screen, such as "of the default group" or "(0 of 64)"."""
    count: int = 1
    """How many equal waits this stands for. `seconds` is then that of the oldest."""
    inside: str = ""
    """The functions of libraries that `frame` has led to, in words."""
    shares_on_with: int | UnsetType = UNSET
    """The index of the earlier wait that has this one's `on`. Only `pack_waits` sets it."""


def pack_waits(waits: Sequence[WorkerWait]) -> list[WorkerWait]:
    """Return waits in the form in which they are sent, where a shared list `on` appears once."""
    first_indices: dict[int, int] = {}
    packed = []
    for index, wait in enumerate(waits):
        first = first_indices.setdefault(id(wait.on), index)
        packed.append(wait if first == index else replace(wait, on=[], shares_on_with=first))
    return packed


def unpack_waits(packed: Sequence[WorkerWait]) -> list[WorkerWait]:
    """Return the waits that `pack_waits` was given."""
    waits = []
    for wait in packed:
        first = wait if wait.shares_on_with is UNSET else packed[wait.shares_on_with]
        waits.append(replace(wait, on=first.on, shares_on_with=UNSET))
    return waits


def collect_awaited(waits: Iterable[WorkerWait]) -> set[str]:
    """Return the workers that `waits` are for. A list that several share is read only once."""
    name_lists = {id(wait.on): wait.on for wait in waits}
    return {name for names in name_lists.values() for name in names}


class SlowRank(Payload, omit_defaults=False):
    """A rank that keeps arriving last at the collectives of its process group."""

    worker: str
    host: str
    last_share: float
    """The share of the steps in which it came last, from 0 to 1."""
    cost: float
    """The share of the time that the others lose by waiting for it, from 0 to 1."""


class Verdict(Payload, omit_defaults=False):
    """What some looks at a job mean."""

    verdict: VerdictKind
    culprits: list[Culprit] = field(default_factory=list)
    waits: list[WorkerWait] = field(default_factory=list)
    summary: str = ""
    """The verdict in a few words, such as "no progress for 62 s (a step takes 1.4 s)"."""
    roles: list[str] = field(default_factory=list)
    """The roles that stand still."""
    seconds: float = 0.0
    """How long they have made no progress."""
    is_guess: bool = False
    """Whether the culprits were chosen only because their stacks differ from the others'."""
    notes: list[str] = field(default_factory=list)
    """Further sentences for the user, such as why torch's flight recorder was not used."""
    slow_ranks: list[SlowRank] = field(default_factory=list)
    queues: list[QueueLevel] = field(default_factory=list)
    also_standing: list[Culprit] = field(default_factory=list)
    """Further workers that show no sign of work, although no known wait leads to them."""
    running: list[Culprit] = field(default_factory=list)
    """Where the workers are, if nothing has stalled, but no steps show that the job gets on."""
