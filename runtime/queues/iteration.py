"""Loop over the items of a queue."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Any, Self

from msgspec.structs import replace

from runtime.errors import Closed
from runtime.queues.messages import GetResult
from runtime.queues.request import PendingRequest


class QueueIterator[T]:
    """One loop over a queue. Unlike a generator, it goes on after a cancelled or interrupted wait.

    It gets a whole group at a time. What is left of that goes back when it is closed or dropped.
    """

    def __init__(self, queue: Any) -> None:
        self._queue = queue
        """The `DataQueue`. Its module imports this one, so it has no type here."""
        self._groups = deque[tuple[PendingRequest[GetResult], deque[T]]]()
        """The gets whose items are not used up, with those items. Tasks may share an iterator."""

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> T:
        if self._groups:
            return self._take_from_group()
        self._queue._refuse_on_peer_loop("get_async")
        request = self._queue._build_get_request(1, None, 1, lease=False, min_version=None)
        try:
            return self._take_first(request, self._queue._run_get(request))
        except Closed as error:
            # Stop quietly only if the queue is closed and empty. The end of the job also raises
            # `Closed`, and must not look like the end of the items.
            if error.drained:
                raise StopIteration from None
            raise

    async def __anext__(self) -> T:
        if self._groups:
            return self._take_from_group()
        request = self._queue._build_get_request(1, None, 1, lease=False, min_version=None)
        try:
            return self._take_first(request, await self._queue._run_get_async(request))
        except Closed as error:
            if error.drained:
                raise StopAsyncIteration from None
            raise

    def _take_first(self, request: PendingRequest[GetResult], values: list[T]) -> T:
        if len(values) > 1:
            self._groups.append((request, deque(values[1:])))
        return values[0]

    def _take_from_group(self) -> T:
        _, values = self._groups[0]
        if len(values) == 1:
            self._groups.popleft()
        return values.popleft()

    def close(self) -> None:
        """Give the rest of a group back to the queue."""
        while self._groups:
            request, values = self._groups.popleft()
            result, items = request.future.result()
            (group,) = result.groups
            rest = GetResult([replace(group, count=len(values))], None), items[-len(values) :]
            # Post this even on the loop's own thread, which the garbage collector may interrupt.
            client = self._queue._client
            with suppress(Closed):
                client.endpoint.mailbox.post(client.return_unused, request, rest)

    async def aclose(self) -> None:
        """Do `close`, for `contextlib.aclosing`."""
        self.close()

    __del__ = close


class SubclassIterator[T]:
    """One loop over a queue whose class has its own `get` or `get_async`.

    That method may change or filter the items. So nothing tells which of them are unused, and the
    rest of a group cannot go back.
    """

    def __init__(self, queue: Any) -> None:
        self._queue = queue
        self._values = deque[T]()

    def __iter__(self) -> Self:
        return self

    def __aiter__(self) -> Self:
        return self

    def __next__(self) -> T:
        try:
            while not self._values:
                self._values.extend(self._queue.get())
        except Closed as error:
            if error.drained:
                raise StopIteration from None
            raise
        return self._values.popleft()

    async def __anext__(self) -> T:
        try:
            while not self._values:
                self._values.extend(await self._queue.get_async())
        except Closed as error:
            if error.drained:
                raise StopAsyncIteration from None
            raise
        return self._values.popleft()

    def close(self) -> None:
        """Drop the rest of a group."""
        self._values.clear()

    async def aclose(self) -> None:
        """Do `close`, for `contextlib.aclosing`."""
        self.close()
