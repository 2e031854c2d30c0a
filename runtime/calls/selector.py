"""Let an idle event loop react at once to the one descriptor that wakes it.

A lone call wakes a loop three or four times, and each time asyncio lists the events, queues their
callbacks, and only then runs them. A task that such a callback starts or wakes takes a further
turn. This selector spares a call a tenth of its bytecodes.
"""

from __future__ import annotations

import asyncio
import selectors
from select import EPOLLIN
from typing import Any

from runtime.base.private_names import PYTHON, Feature

_PROMPT_READERS = Feature("waking event loops promptly", PYTHON, "calls take a little longer")


class PromptSelector(selectors.EpollSelector):
    """A selector that runs the reader itself, if a single readable descriptor ends its sleep.

    The reader overtakes no callback, since a loop sleeps only when none is ready or due.
    asyncio's debug mode does not time it.
    """

    _selector: Any
    _fd_to_key: dict[int, selectors.SelectorKey]

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout == 0:
            return super().select(0)
        events = self._selector.poll(timeout, 2)
        if not events:
            return []

        fd, mask = events.pop()
        key = self._fd_to_key.get(fd)
        if not events and mask == EPOLLIN and key is not None:
            reader, _writer = key.data
            if reader is not None and not reader.cancelled():
                reader._run()
                return []
        # epoll reports each event again, until it has been handled.
        return super().select(0)


def create_selector() -> selectors.BaseSelector:
    """Return the selector for a new `asyncio.SelectorEventLoop` that makes or serves calls."""
    selector = PromptSelector()
    finds = _PROMPT_READERS.finds
    if finds(selector, "_selector", "_fd_to_key") and finds(asyncio.Handle, "_run"):
        return selector
    selector.close()
    return selectors.DefaultSelector()
