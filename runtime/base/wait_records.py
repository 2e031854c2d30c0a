"""Describe waits and queues as data, from which a hung job's verdict is made."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

WaitKind = Literal[
    "collective", "call", "queue get", "queue put", "barrier", "lock", "key", "checkpoint", "other"
]


@dataclass(frozen=True)
class OpenWait:
    """Something that a worker is waiting for."""

    kind: WaitKind
    what: str
    """What is awaited, in words that are the same on every rank, such as "reward.score()"."""
    on: tuple[str, ...] = ()
    """The workers that can end the wait, if they are known. For a queue, this is its owner."""
    seconds: float = 0.0
    """How long the wait has lasted."""
    count: int = 1
    """How many equal waits this stands for. `seconds` is then that of the oldest."""
    queue: str = ""
    """The `QueueLevel.name` of the queue, for a "queue get" or a "queue put"."""
    thread: int = 0
    """The `threading.get_ident()` of the thread that is blocked, or 0 if a task is waiting."""
    serving: str = ""
    """The method whose handler is waiting, if the wait has begun while a call was served."""


@dataclass(frozen=True)
class ServedCall:
    """A call that has reached a worker, and that the worker has not answered yet."""

    method: str
    caller: str
    """The name of the worker that has made the call."""
    seconds: float
    """How long ago the call arrived."""
    has_begun: bool = True
    """False while the call waits for its turn behind other calls."""
    thread: int = 0
    """The `threading.get_ident()` of the thread that runs the handler, or 0 for an async one."""


@dataclass(frozen=True)
class QueueLevel:
    """How full a queue is and who uses it, as its owner sees it."""

    name: str
    owner: str
    size: int
    capacity: int | None
    """The most items that the queue holds, or None if it has no limit."""
    producers: tuple[str, ...] = ()
    """The workers that have put items, or are trying to."""
    consumers: tuple[str, ...] = ()
    """The workers that have got items, or are trying to."""
