"""How other threads talk to the peer loop: in order, and with one wake-up for many messages.

Waking a loop costs a system call, so it is done only when the mailbox was empty, and by an eventfd: asyncio's own way takes twice as long.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import weakref
from collections import deque
from collections.abc import Callable
from contextvars import Context
from typing import Any, cast

from runtime.calls.peer_loop import build_refusal
from runtime.errors import Closed, MisuseError

logger = logging.getLogger(__name__)

FORKED_MESSAGE = (
    "this process was forked from a worker (as DataLoader workers are) and has no connections of its "
    "own: call other workers from the worker itself"
)
_ENDED = "the job has ended for this process: its peer loop has been closed"


class _ParentsLoop:
    """What a forked child has for the loop of its parent."""

    def __getattr__(self, name: str) -> Any:
        raise MisuseError(FORKED_MESSAGE)


class Mailbox:
    """Work for the loop from any thread. Made on the loop's thread. In a forked child its use raises
    `MisuseError`."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        _mailboxes.add(self)
        self.loop = loop
        self._thread = threading.get_ident()
        self._queue: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._woken = False
        self._closed = False
        self._fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        Context().run(loop.add_reader, self._fd, self._read)  # not in that of who makes it
        self.delivering = False
        """Does what runs on the loop now come from another thread?"""

    def is_loop_thread(self) -> bool:
        """Is the caller on the loop's own thread?"""
        return threading.get_ident() == self._thread

    def refuse_blocking(self, what: str, instead: str) -> None:
        """Raises `MisuseError` on the loop's own thread."""
        if self.is_loop_thread():
            raise build_refusal(what, instead)

    def waiting(self) -> int:
        """From any thread: how much was posted and is not done."""
        return len(self._queue)

    def post(self, work: Callable[..., None], *args: Any) -> None:
        """Run `work(*args)` on the loop, after everything posted before it. Raises `Closed` when the
        mailbox is, or the loop."""
        if self.loop.is_closed():
            raise Closed(_ENDED)
        try:
            self._queue.append((work, args))
        finally:  # also after a signal, or the work would lie there until the next comes
            if not self._woken:
                self._woken = True
                os.eventfd_write(self._fd, 1)
        if self._closed:
            raise Closed(_ENDED)

    def run(self, work: Callable[..., None], *args: Any) -> None:
        """From any thread: at once where this is the loop's, else as `post`."""
        if self.is_loop_thread():
            work(*args)
        else:
            self.post(work, *args)

    def _forked(self) -> None:
        self.loop = cast("Any", _ParentsLoop())
        self._thread, self._woken = 0, False

    def close(self) -> None:
        """On the loop: do what was posted, and take nothing more."""
        self._closed = True
        self.loop.remove_reader(self._fd)
        while self._queue:
            self._deliver()

    def __del__(self) -> None:
        os.close(self._fd)  # not before: other threads may be about to write

    def _read(self) -> None:
        os.eventfd_read(self._fd)
        self._deliver()

    def _deliver(self) -> None:
        # The flag goes down first: whoever appends after this line wakes the loop again, whoever
        # appended before it is found below.
        self._woken = False
        queue = self._queue
        self.delivering = True
        for _ in range(len(queue)):
            work, args = queue.popleft()
            try:
                work(*args)
            except Exception:  # what one message does wrong must not keep back the others
                logger.exception("%r failed on the peer loop", work)
        self.delivering = False
        if queue and not self._woken and not self._closed:
            self._woken = True
            self.loop.call_soon(self._deliver)


_mailboxes = weakref.WeakSet[Mailbox]()


def _after_fork() -> None:
    for mailbox in _mailboxes:
        mailbox._forked()


os.register_at_fork(after_in_child=_after_fork)
