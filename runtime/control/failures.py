"""The record of a worker's death, and which of several deaths was the first. Pure.

Times are wall clock, from the workers' own error reports where there are any: a worker that raised first
may well exit last. A death by signal is taken to be a moment earlier than it was seen, since the errors
that it causes can be reported before it is. An error that only tells of another worker's death
(`PeerLostError` and the like) is a consequence of it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

USAGE, HOST_LOST, TIMED_OUT, STOPPED = 2, 69, 124, 143
"""Exit codes of a job that are no worker's own."""
SIGNAL_HEAD_START_S = 0.1
_CONSEQUENCES = ("PeerLostError", "BarrierBroken", "WorkerFailureError")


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
    """By the launcher's wall clock; 0: not known."""
    error: dict[str, Any] = field(default_factory=dict)
    """From its error file: type, message, traceback, and `final` if no restart would help."""
    step: int | None = None
    recovered: bool = False
    evidence: str = ""
    last_lines: list[str] = field(default_factory=list)
    log_dir: str = ""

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
    def happened(self) -> float:
        """When, for putting failures in order."""
        return self.at - (SIGNAL_HEAD_START_S if self.signal and not self.error else 0.0)

    def blames(self) -> str | None:
        """The text of an error that tells of somebody else's death; None when it is of its own."""
        if str(self.error.get("type", "")).rpartition(".")[2] in _CONSEQUENCES:
            return str(self.error.get("message", ""))
        return None


def first_of(failures: Sequence[Death]) -> Death | None:
    """The earliest that is no consequence; if all are, the earliest."""
    return min(failures, key=lambda f: (f.blames() is not None, f.happened), default=None)


def root_of(current: Sequence[Death], known: Sequence[Death]) -> Death | None:
    """The first of `current`; where it only tells of another's death, that one if it is `known`; and
    so on, from consequence to cause."""
    first, passed = first_of(current), list[Death]()
    while first is not None and (blamed := first.blames()) is not None:
        passed.append(first)
        causes = [f for f in known if f not in passed and _names(blamed, f.name)]
        if not causes:
            break
        # Of several deaths of that name, the last one before; clocks of hosts may differ.
        before = [f for f in causes if f.happened <= first.happened]
        first = before[-1] if before else causes[0]
    return first


def _names(sentence: str, name: str) -> bool:
    """Whether an error's text names an actor: "trainer-1" is not in "trainer-10 is gone"."""
    before, found, after = sentence.partition(name)
    if not found:
        return False
    whole_word = not (after[:1].isdigit() or before[-1:].isalnum() or before.endswith(("-", "_")))
    return whole_word or _names(after, name)
