"""Calls whose answer is a stream: a generator that runs some items ahead of those that were asked for.

The call is answered with the first items; its caller asks for more by `NEXT`, as long as there are some. An async generator runs on the
user loop, as one handler. A plain one runs where plain handlers do, each `next` as a piece of work of its own: between two items
other plain handlers of the process have their turn. When nobody wants more, the generator is closed where it runs.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from contextvars import Context, copy_context
from typing import Any

from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import measure_size
from runtime.wire.codec import Encoded, join_payloads

NEXT = RESERVED_PREFIX + "next"
"""The method that gives further items of the call with that id."""

AHEAD_ITEMS = 16
AHEAD_BYTES = 8 * 1024**2
"""So much is made before anybody has asked for it; one item in any case."""

END = object()
"""What `next` gives after the last item."""

Tell = Callable[[Any, BaseException | None], None]


class StreamProducer:
    """A generator's items that nobody has taken. Only `run` and `step` run off the peer loop."""

    def __init__(self) -> None:
        self.generator: Generator[Any, Any, Any] | None = None
        """A plain one, once it has begun."""
        self.context: Context = copy_context()
        self.idle = False
        """A plain generator that waits until items are taken."""
        self._made: deque[Encoded] = deque()
        # The maker and the taker may be on two threads, so each has counts that only it changes.
        self._items_made = 0
        self._bytes_made = 0
        self._items_taken = 0
        self._bytes_taken = 0
        self._ended = False
        self._error: BaseException | None = None
        self._tell: Tell | None = None
        self._room: asyncio.Future[None] | None = None
        """What an async generator awaits while it is too far ahead."""

    @property
    def open(self) -> bool:
        """May the next item be made?"""
        items_ahead = self._items_made - self._items_taken
        bytes_ahead = self._bytes_made - self._bytes_taken
        return items_ahead < AHEAD_ITEMS and bytes_ahead < AHEAD_BYTES

    @property
    def finished(self) -> bool:
        """Will nothing more come of it?"""
        return self._ended and not self._made and self._error is None

    def put(self, item: Encoded) -> None:
        """Keep the next item."""
        self._count(item)
        self._keep(item)

    def _count(self, item: Encoded) -> None:
        self._items_made += 1
        self._bytes_made += measure_size(*item)

    def _keep(self, item: Encoded) -> None:
        self._made.append(item)
        self._give()

    def end(self, error: BaseException | None = None) -> None:
        """There are no more, or it failed."""
        self._ended, self._error = True, error
        self._give()

    def ask(self, tell: Tell) -> None:
        """Call `tell` with what there is, as soon as there is something: [over], and the items; or what came of it."""
        self._tell = tell
        self._give()

    def _give(self) -> None:
        if self._tell is None or not (self._made or self._ended):
            return
        tell, self._tell = self._tell, None
        if not self._made and self._error is not None:
            error, self._error = self._error, None
            tell(None, error)
            return
        items = list(self._made)
        self._made.clear()
        self._items_taken += len(items)
        self._bytes_taken += sum(measure_size(*item) for item in items)
        room = self._room
        if room is not None and not room.done():
            room.get_loop().call_soon_threadsafe(_resolve, room)
        tell(join_payloads([self.finished], items), None)

    async def run(
        self,
        work: AsyncGenerator[Any, None] | Awaitable[Any],
        encode: Callable[[Any], Awaitable[Encoded]],
        on_peer_loop: Callable[..., None],
    ) -> None:
        """Make the items of an async generator. A coroutine's result is its only item.

        This runs on the handler's loop. `on_peer_loop(function, *args)` leads back from there.
        """

        async def put(value: Any) -> None:
            item = await encode(value)
            self._count(item)
            on_peer_loop(self._keep, item)

        if not isinstance(work, AsyncGenerator):
            await put(await work)
            return
        try:
            async for value in work:
                await put(value)
                await self._wait_for_room()
        finally:
            await work.aclose()

    async def _wait_for_room(self) -> None:
        while not self.open:
            self._room = asyncio.get_running_loop().create_future()
            # Items may have been taken before the taker could see that future.
            if not self.open:
                await self._room

    def step(self, start: Callable[[], Any], encode: Callable[[Any], Encoded]) -> Any:
        """On a handler thread: the next item of a plain generator, encoded, or `END`; `start` makes the
        generator. A plain function's result is its only item."""
        if self.generator is None:
            made = start()
            if not isinstance(made, Generator):
                self.generator = _nothing()
                return encode(made)
            self.generator = made
        item = next(self.generator, END)
        return END if item is END else encode(item)


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def _nothing() -> Generator[Any, Any, Any]:
    yield from ()
