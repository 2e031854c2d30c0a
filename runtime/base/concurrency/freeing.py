"""Free memory without stalling an event loop.

Linux frees pages inside the call that drops the last reference to them: a `close`, a `munmap`, or
the `close` of a socket in which a descriptor is still in transit. That takes about 0.15 s for each
GB, and a loop that is silent for some seconds has its host declared lost.
"""

from __future__ import annotations

import asyncio
import os
import weakref
from collections.abc import Callable
from functools import partial

from runtime.base import limits
from runtime.base.concurrency.aio import signal_first_done
from runtime.base.concurrency.futures import SafeFuture, wait_for_all
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.concurrency.threads import ElasticThreadPool

SLOW_FREE_BYTES = 16 * 1024 * 1024
"""The size from which freeing takes milliseconds, and so is worth handing to another thread."""

_IDLE_TIMEOUT_S = 0.05
"""How long a thread waits for more to free, so that a stream of calls starts only one."""
_BLOCK_TIMEOUT_S = 60.0
"""A signal handler may block while it has interrupted a submission, which holds the thread up."""


class _LoopFreer:
    """Frees memory for one event loop.

    Loops do not share a thread, because submitting work takes a lock. A signal handler could
    interrupt a loop on the main thread there, and then wait for a loop that needs the same lock.
    """

    def __init__(self) -> None:
        self._thread = ElasticThreadPool("runtime-free", limit=1, idle_timeout_s=_IDLE_TIMEOUT_S)
        self._bytes_freed_in_place = 0

    def try_claim_in_place(self, loop: asyncio.AbstractEventLoop, size: int) -> bool:
        """Return whether the loop may free `size` bytes itself, and count them if so.

        Thousands of small buffers may be dropped at once, so their sum in one pass is limited too.
        """
        if size >= SLOW_FREE_BYTES or self._bytes_freed_in_place >= SLOW_FREE_BYTES:
            return False
        self._bytes_freed_in_place += size
        if self._bytes_freed_in_place >= SLOW_FREE_BYTES:
            loop.call_soon(self._reset_count)
        return True

    def free_on_thread(self, free: Callable[[], object]) -> None:
        freed = SafeFuture[None]()
        try:
            self._thread.submit(partial(_free_and_settle, free, freed))
        except limits.ThreadLimitError:
            free()  # A stalled loop is better than memory that is never freed.
            return
        _unfinished.add(freed)
        freed.add_done_callback(_unfinished.discard)

    def _reset_count(self) -> None:
        self._bytes_freed_in_place = 0


_freer_by_loop = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, _LoopFreer]()
_unfinished: set[SafeFuture[None]] = set()
"""One future for each call that a freeing thread has yet to finish."""


def free_off_loop(free: Callable[[], object], size: int = SLOW_FREE_BYTES) -> None:
    """Call `free`, which frees `size` bytes, on another thread if it could stall an event loop.

    A thread that runs no loop makes the call at once. `free` must release the interpreter lock
    while the kernel works, as `os.close` does. A finalizer may call this function.
    """
    loop = find_running_loop()
    if loop is None:
        free()
        return
    freer = _freer_by_loop.get(loop)
    if freer is None:
        freer = _freer_by_loop.setdefault(loop, _LoopFreer())
    if freer.try_claim_in_place(loop, size):
        free()
    else:
        freer.free_on_thread(free)


async def wait_until_freed() -> None:
    """Wait for all that `free_off_loop` has been given so far."""
    for freed in _unfinished.copy():
        await signal_first_done(freed).wait()


def block_until_freed() -> None:
    """Block for all that `free_off_loop` has been given so far."""
    wait_for_all(list(_unfinished), _BLOCK_TIMEOUT_S)


def _free_and_settle(free: Callable[[], object], freed: SafeFuture[None]) -> None:
    try:
        free()
    finally:
        freed.settle()


def _reset_after_fork() -> None:
    """Begin anew in a forked child, which has none of its parent's threads."""
    _freer_by_loop.clear()
    _unfinished.clear()


os.register_at_fork(after_in_child=_reset_after_fork)
