"""The record of a worker's death, and which of several deaths was the first. Pure.

The clocks of two hosts are never compared. Deaths are ordered by this evidence:

1. Their kind. A lost host or a kill explains the errors of others, and is not caused by them. An
   error that only tells of another worker's death (`PeerLostError` and the like) comes last.
2. On one host, that host's monotonic clock. The moment of raising counts, since a worker that
   raised first may well exit last.
3. Between hosts, when the reports reached the master, less how old each failure was by then.
"""

from __future__ import annotations

import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

USAGE, HOST_LOST, TIMED_OUT, STOPPED = 2, 69, 124, 143
"""Exit codes of a job that are no worker's own."""
SIGNAL_HEAD_START_S = 0.1
"""The errors that a death by signal causes can be written down before that death is seen."""
_SELF_INFLICTED = (128 + signal.SIGABRT, 128 + signal.SIGPIPE)
"""Native code ends with these when it loses a connection, so they may be cause or consequence."""
_CONSEQUENCES = ("PeerLostError", "BarrierBroken", "WorkerFailureError")


class DeathKind(IntEnum):
    """The kinds of death, from the likeliest cause to the surest consequence."""

    HOST_LOST = 0
    KILLED = 1
    FAILED = 2
    CONSEQUENCE = 3


@dataclass(frozen=True, slots=True)
class Death:
    """How a worker ended. Its agent makes this record; the restart policy, `outcome.json` and the failure box use it."""

    name: str
    role: str
    rank: int
    host: str = "localhost"
    pid: int = 0
    """0: there was no process, or it was lost with its host; `cause` says which."""
    attempt: int = 0
    incarnation: int = 0
    code: int = 0
    signal: int = 0
    cause: str = ""
    at: float = 0.0
    """The time of day, for people only; 0: not known."""
    error: dict[str, Any] = field(default_factory=dict)
    """From its error file: type, message, traceback, and `final` if no restart would help."""
    step: int | None = None
    recovered: bool = False
    evidence: str = ""
    last_lines: list[str] = field(default_factory=list)
    log_dir: str = ""
    lost: bool = False
    """It was lost with its host."""
    host_time: float | None = None
    """When it raised or died, by the monotonic clock of its host; None if that is not known."""
    job_time: float = 0.0
    """The same moment by the master's clock. It is late by the time that the report travelled."""

    @classmethod
    def of(cls, message: Mapping[str, Any]) -> Death:
        """From a message that has these fields, and perhaps others."""
        return cls(**{key: message[key] for key in cls.__dataclass_fields__ if key in message})

    @property
    def exit_code(self) -> int:
        """As the job's exit code."""
        return 128 + self.signal if self.signal else self.code

    @property
    def has_lost_a_save(self) -> bool:
        """Tell whether the process has ended with the error of a checkpoint."""
        return str(self.error.get("type", "")).rpartition(".")[2] == "CheckpointError"

    @property
    def killed(self) -> bool:
        """A signal ended it, or it exited with a signal's code, as after SIGTERM; it had not raised before."""
        return not self.error and (bool(self.signal) or 128 < self.code < 160)

    @property
    def summary(self) -> str:
        """Say in one line what it raised, or else how it ended."""
        lines = str(self.error.get("message") or self.cause).splitlines() or [""]
        is_syntax_error = lines[0].lstrip().startswith('File "')  # Its name comes last.
        return lines[-1] if is_syntax_error else lines[0]

    @property
    def way(self) -> str:
        """Name how it failed, without what differs from one time to the next."""
        return str(self.error.get("type") or self.exit_code)

    @property
    def kind(self) -> DeathKind:
        """Tell how likely this death is to have caused others."""
        if self.lost:
            return DeathKind.HOST_LOST
        if self.killed and self.exit_code not in _SELF_INFLICTED:
            return DeathKind.KILLED
        if self.blames() is not None:
            return DeathKind.CONSEQUENCE
        return DeathKind.FAILED

    def blames(self) -> str | None:
        """The text of an error that tells of somebody else's death; None when it is of its own."""
        if str(self.error.get("type", "")).rpartition(".")[2] in _CONSEQUENCES:
            return str(self.error.get("message", ""))
        return None


def sort_causes_first(failures: Sequence[Death]) -> list[Death]:
    """Sort deaths so that causes come before their consequences. Ties keep their order."""
    # The report that travelled fastest tells best how a host's clock relates to the master's.
    # One offset for each host keeps the order of its own deaths exact.
    offsets: dict[str, float] = {}
    for death in failures:
        if death.host_time is not None:
            offset = death.job_time - death.host_time
            offsets[death.host] = min(offset, offsets.get(death.host, offset))

    def find_place(death: Death) -> tuple[DeathKind, float]:
        moment = death.job_time
        if death.host_time is not None:
            moment = death.host_time + offsets[death.host]
        if death.killed:
            moment -= SIGNAL_HEAD_START_S
        return death.kind, moment

    return sorted(failures, key=find_place)


def find_first_failure(failures: Sequence[Death]) -> Death | None:
    """Return the death that is likeliest to have caused the others."""
    return sort_causes_first(failures)[0] if failures else None


def find_root_cause(current: Sequence[Death], known: Sequence[Death]) -> Death | None:
    """The first of `current`; where it only tells of another's death, that one if it is `known`; and
    so on, from consequence to cause."""
    first, passed = find_first_failure(current), list[Death]()
    while first is not None and (blamed := first.blames()) is not None:
        passed.append(first)
        causes = [f for f in known if f not in passed and _names(blamed, f.name)]
        if not causes:
            break
        # Of several deaths of that name, take the last one before.
        before = [f for f in causes if f.job_time <= first.job_time]
        first = before[-1] if before else causes[0]
    return first


def _names(sentence: str, name: str) -> bool:
    """Whether an error's text names an actor: "trainer-1" is not in "trainer-10 is gone"."""
    before, found, after = sentence.partition(name)
    if not found:
        return False
    whole_word = not (after[:1].isdigit() or before[-1:].isalnum() or before.endswith(("-", "_")))
    return whole_word or _names(after, name)
