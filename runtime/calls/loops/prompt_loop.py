"""Let an idle event loop react at once to the one descriptor that wakes it.

A lone call wakes a loop three or four times. Each time asyncio would list the events, queue their
callbacks, look for timers, and only then run them. A task that such a callback starts or wakes
would take a further turn.

Such a loop sleeps in a frame of ours, which `worker/watcher/stacks.py` and
`diagnosis/stack_clues.py` know by name.
"""

from __future__ import annotations

import asyncio
import selectors
import time
from collections import deque
from itertools import cycle
from select import EPOLLIN
from typing import Any

from runtime.base.private_names import PYTHON, Feature

_PROMPT_WAKING = Feature("waking event loops promptly", PYTHON, "calls take a little longer")

_BASE_LOOP: Any = asyncio.SelectorEventLoop
_ASYNCIO_TURN = getattr(asyncio.BaseEventLoop, "_run_once", None)

_MAX_SLEEP_S = 3600.0
"""A longer sleep is left to asyncio, which knows what epoll accepts."""
_PROMPT_TURNS_IN_A_ROW = 100
"""After so many, asyncio gets a turn, since only its turns drop cancelled timers."""


class PromptLoop(asyncio.SelectorEventLoop):
    """A loop that runs the reader itself, if a single readable descriptor ends its sleep.

    The reader overtakes no callback, since a loop sleeps only when none is ready or due. In all
    other cases, and always in debug mode, the turn is asyncio's own.
    """

    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]
    _stopping: bool
    _debug: bool

    # Save a function call, since asyncio's method only forwards to `time.monotonic`.
    time = staticmethod(time.monotonic)

    def __init__(self) -> None:
        self._epoll_selector: Any = selectors.EpollSelector()
        super().__init__(self._epoll_selector)
        finds = _PROMPT_WAKING.finds
        knows_asyncio = (
            finds(self, "_ready", "_scheduled", "_stopping", "_debug")
            and finds(self._epoll_selector, "_selector", "_fd_to_key")
            and finds(asyncio.Handle, "_run")
        )
        self._may_be_prompt = cycle([knows_asyncio] * _PROMPT_TURNS_IN_A_ROW + [False])

    def _run_once(self) -> None:
        """Take one turn. asyncio's `run_forever` calls this until the loop is stopped."""
        reader = None
        if next(self._may_be_prompt) and not (self._ready or self._stopping or self._debug):
            reader = self._sleep_until_event()
        if reader is None or reader.cancelled():
            # Fall back to asyncio's own turn. No event is lost by our poll, since epoll keeps
            # reporting an event until it has been handled.
            super()._run_once()  # type: ignore[misc]
            return

        reader._run()
        # Run the callbacks that the reader has scheduled. Any that these callbacks schedule wait
        # for the next turn.
        if self._ready:
            for _ in range(len(self._ready)):
                callback = self._ready.popleft()
                if not callback.cancelled():
                    callback._run()

    def _sleep_until_event(self) -> asyncio.Handle | None:
        """Return the reader whose descriptor alone has ended the sleep, or else None."""
        if _BASE_LOOP._run_once is not _ASYNCIO_TURN:
            # nest_asyncio has patched `_run_once`, and needs every turn to go through its version.
            return None
        timers = self._scheduled
        sleep_s = _MAX_SLEEP_S
        if timers:
            sleep_s = timers[0].when() - self.time()
            if sleep_s <= 0 or sleep_s > _MAX_SLEEP_S:
                return None

        selector = self._epoll_selector
        # Ask for at most two events, which is enough to tell a single event from several.
        events = selector._selector.poll(sleep_s, 2)
        if len(events) != 1:
            return None
        descriptor, mask = events[0]
        key = selector._fd_to_key.get(descriptor)
        if mask != EPOLLIN or key is None:
            return None
        reader: asyncio.Handle | None = key.data[0]  # asyncio keeps (reader, writer) there.
        return reader
