"""Free memory without stalling an event loop.

Linux frees pages inside the call that drops the last reference to them: a `close`, a `munmap`, or
the `close` of a socket in which a descriptor is still in transit. That takes about 0.15 s for each
GB, and a loop that is silent for some seconds has its host declared lost.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from runtime.base import limits
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.concurrency.threads import ElasticThreadPool

_IDLE_TIMEOUT_S = 0.2
"""How long the thread waits for more to free, so that a stream of calls starts only one."""


def free_off_loop(free: Callable[[], None]) -> None:
    """Call `free` on the freeing thread if this thread runs an event loop, and else at once.

    `free` must release the interpreter lock while the kernel works, as `os.close` does. A finalizer
    may call this function.
    """
    if find_running_loop() is None:
        free()
        return
    try:
        _freeing_thread.submit(free)
    except limits.ThreadLimitError:
        free()  # A stalled loop is better than memory that is never freed.


async def wait_until_freed() -> None:
    """Wait for all that `free_off_loop` has been given so far."""
    freed: Future[None] = Future()
    freed.set_running_or_notify_cancel()
    # The one thread works in order, so it reaches this call after all earlier ones.
    free_off_loop(partial(freed.set_result, None))
    await asyncio.wrap_future(freed)


def _create_pool() -> ElasticThreadPool:
    return ElasticThreadPool("runtime-free", limit=1, idle_timeout_s=_IDLE_TIMEOUT_S)


def _reset_after_fork() -> None:
    """Begin anew in a forked child, which has none of its parent's threads."""
    global _freeing_thread
    _freeing_thread = _create_pool()


_freeing_thread = _create_pool()
os.register_at_fork(after_in_child=_reset_after_fork)
