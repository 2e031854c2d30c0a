"""The calls that run or queue here, and what bounds how many handlers run at once."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from runtime.calls.method import ExportedMethod
from runtime.calls.outgoing import OutgoingCall
from runtime.transport.base import Link

QUEUED, RUNNING, OVER = range(3)


class IncomingCall:
    """One call. `how`: see `messages.CallRecord`. `tells`: its caller is told when it begins. `timed`: its deadline is watched. `lane`
    is None for handlers that nothing bounds. `stream` has the items of a generator. `waits` are the calls that its
    handler waits for, by wait (each a sequence that fills as the calls are made).
    `origin`: see `messages.CallRecord`."""

    __slots__ = (
        "_waits", "blocked", "deadline", "exported", "how", "id", "lane", "link", "origin",
        "parcel", "state", "stream", "task", "tells", "timed",
    )  # fmt: skip

    def __init__(
        self,
        link: Link,
        id: int,
        exported: ExportedMethod,
        how: int,
        parcel: Any,
        blocked: Callable[[IncomingCall], None],
    ) -> None:
        self.link, self.id, self.exported, self.how = link, id, exported, how
        self.parcel, self.blocked = parcel, blocked
        self.origin = ""
        self.state = QUEUED
        self.tells = self.timed = False
        self.deadline: float | None = None
        """When the caller gives up, on the loop's clock; None for never."""
        self.lane: ConcurrencyLimit | None = None
        self.stream: Any = None
        self.task: Any = None
        self._waits: dict[int, list[Sequence[OutgoingCall]]] = {}
        """By `id`, since a handler may await thousands at once. Each has one entry for each waiter."""

    @property
    def peer(self) -> str:
        """The calling process."""
        return self.link.peer

    @property
    def waits(self) -> tuple[Sequence[OutgoingCall], ...]:
        """The calls that its handler waits for, by wait."""
        return tuple(calls for entries in self._waits.copy().values() for calls in entries.copy())

    def wait_begins(self, calls: Sequence[OutgoingCall]) -> None:
        """Note, on any thread, that its handler waits for these calls. That lets cycles be found."""
        self._waits.setdefault(id(calls), []).append(calls)
        self.blocked(self)

    def wait_ends(self, calls: Sequence[OutgoingCall]) -> None:
        """Undo one `wait_begins`."""
        entries = self._waits.get(id(calls), [])
        del entries[-1:]
        if not entries:
            self._waits.pop(id(calls), None)


class ConcurrencyLimit:
    """At most `limit` handlers at a time, started in arrival order.

    The plain lane (limit 1) is worked off by a handler thread, the others by the loop. A call is
    claimed exactly once, by whoever starts or removes it: `claim` is one dict operation, atomic also
    between threads.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.running: dict[IncomingCall, None] = {}
        self._queue: dict[IncomingCall, None] = {}

    def __len__(self) -> int:
        return len(self._queue)

    def __contains__(self, call: IncomingCall) -> bool:
        return call in self._queue

    @property
    def holder(self) -> IncomingCall | None:
        """The handler that runs, on a lane of one."""
        return next(iter(self.running.copy()), None)

    def queue(self, call: IncomingCall) -> None:
        """`call` waits for its turn."""
        call.lane = self
        self._queue[call] = None

    def claim(self, call: IncomingCall) -> bool:
        """Take `call` out of the queue. False: somebody else did."""
        return self._queue.pop(call, self) is None

    def start(self, call: IncomingCall) -> bool:
        """Claim `call` and count it as running. False when it was removed meanwhile."""
        # It stands among the running before it is gone from the queue: no look at the lane from
        # another thread may find it in neither.
        self.running[call] = None
        if self.claim(call):
            call.state = RUNNING
            return True
        self.running.pop(call, None)
        return False

    def finish(self, call: IncomingCall) -> None:
        """`call` does not run any more."""
        self.running.pop(call, None)

    def next(self) -> IncomingCall | None:
        """The call to start now, if there is one and room for it."""
        return next(iter(self._queue), None) if len(self.running) < self.limit else None
