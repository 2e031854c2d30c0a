"""Give a handler the values of the futures that are direct arguments of its call.

The caller sends such a call once the futures are done, so that it does not hold up the callee. The
callee then fetches the values from their owners, before the handler starts. If one of the futures
has failed, the call fails with that error.

Results still go to the caller, so that they outlive the callee. `return runtime.put(x)` keeps a
result in place.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Any

from runtime.base.concurrency import futures
from runtime.base.wait_records import OpenWait
from runtime.calls.future import Future, shield
from runtime.calls.loops.mailbox import Mailbox
from runtime.calls.references.borrowed import BorrowedFuture
from runtime.calls.references.encoded_future import EncodedFuture, get_encoded

Arguments = tuple[list[Any], dict[str, Any]]
"""The positional and the keyword arguments of a call."""

# Limit the description of awaited futures. A future may belong to a call that waits for futures
# itself, in a chain of any length.
_MAX_DESCRIPTION_DEPTH = 4
_MAX_DESCRIBED_FUTURES = 4
_UNNAMED_FUTURE = "the result of another call"
_description_depth: ContextVar[int] = ContextVar("runtime_description_depth", default=0)


class ArgumentFailed(Exception):
    """Wraps the error of a future among the arguments, which becomes that of the call.

    Raised itself, that error would hold the call's other arguments by its traceback.
    """

    def __init__(self, error: BaseException) -> None:
        super().__init__("a future among the arguments has failed")
        self.error = error


def list_direct_futures(args: Sequence[Any], kwargs: Mapping[str, Any]) -> list[Future[Any]]:
    """Return the arguments that are futures themselves, and do not only contain some."""
    return [value for value in (*args, *kwargs.values()) if isinstance(value, Future)]


# -- at the caller ------------------------------------------------------------------------------


def when_ready(mailbox: Mailbox, awaited: Sequence[Future[Any]]) -> Future[None]:
    """Return a future that is done when all of `awaited` are, in whatever way.

    It fetches no value, and cancelling it leaves them alone.
    """
    signals = [
        future.watch() if isinstance(future, BorrowedFuture) else shield(future)
        for future in awaited
    ]
    pending = set(signals)

    def note_done(signal: Future[None]) -> None:
        pending.discard(signal)
        if not pending:
            ready.settle()

    describe = partial(_describe_first_pending, signals)
    list_awaited = partial(_list_awaited, signals)
    ready: Future[None] = Future(mailbox, (), describe, lambda _: None, list_awaited)
    for signal in signals:
        signal.add_done_callback(note_done)
    if not signals:
        ready.settle()
    return ready


def _describe_first_pending(signals: Sequence[Future[None]]) -> str:
    with _follow_pending(signals) as pending:
        return pending[0]._describe() if pending else _UNNAMED_FUTURE


def _list_awaited(signals: Sequence[Future[None]]) -> list[OpenWait]:
    with _follow_pending(signals) as pending:
        return futures.list_awaited(pending) or [OpenWait("other", _UNNAMED_FUTURE)]


@contextmanager
def _follow_pending(signals: Sequence[Future[None]]) -> Iterator[list[Future[None]]]:
    """Give the first few pending `signals` to describe, or none if the description is too deep."""
    depth = _description_depth.get()
    pending = [signal for signal in signals if not signal.done()]
    token = _description_depth.set(depth + 1)
    try:
        yield pending[:_MAX_DESCRIBED_FUTURES] if depth < _MAX_DESCRIPTION_DEPTH else []
    finally:
        _description_depth.reset(token)


# -- at the callee ------------------------------------------------------------------------------


def fetch_values(args: list[Any], kwargs: dict[str, Any]) -> Arguments:
    """Return the arguments with values in place of futures. Block until those are here."""
    _start_fetching(args, kwargs)
    values = [_fetch_value(argument) for argument in args]
    return values, {name: _fetch_value(argument) for name, argument in kwargs.items()}


class AsyncArgumentFetcher:
    """Fetches the arguments of async handlers, and keeps each caller's calls in their order.

    It is used on the loop of those handlers.
    """

    def __init__(self) -> None:
        self.call_counts: Counter[str] = Counter()
        """For each caller, how many of its calls fetch arguments or wait behind one that does."""
        self._locks: dict[str, asyncio.Lock] = {}

    async def fetch_values(self, peer: str, args: list[Any], kwargs: dict[str, Any]) -> Arguments:
        """Return the arguments as `fetch_values` does, after all earlier calls of `peer`."""
        _start_fetching(args, kwargs)
        async with self._take_turn(peer):
            values = [await _fetch_value_async(argument) for argument in args]
            return values, {name: await _fetch_value_async(value) for name, value in kwargs.items()}

    @asynccontextmanager
    async def _take_turn(self, peer: str) -> AsyncIterator[None]:
        self.call_counts[peer] += 1
        try:
            async with self._locks.setdefault(peer, asyncio.Lock()):
                yield
        finally:
            self.call_counts[peer] -= 1
            if not self.call_counts[peer]:
                del self.call_counts[peer]
                del self._locks[peer]


def _start_fetching(args: list[Any], kwargs: dict[str, Any]) -> None:
    """Have all values fetched side by side."""
    for future in list_direct_futures(args, kwargs):
        future.done()


def _fetch_value(argument: Any) -> Any:
    """Return the value of a future, or of the future that is its value. Return others as given."""
    while isinstance(argument, Future):
        argument = _read_value(get_encoded(argument))
    return argument


async def _fetch_value_async(argument: Any) -> Any:
    while isinstance(argument, Future):
        future = get_encoded(argument)
        await shield(future)
        argument = _read_value(future)
    return argument


def _read_value(future: EncodedFuture[Any]) -> Any:
    """Wait for `future`, and return a copy of its value. Raise `ArgumentFailed` without one."""
    try:
        error = future.exception()
    except concurrent.futures.CancelledError:
        error = concurrent.futures.CancelledError(f"cancelled: {future._describe()}")
    if error is not None:
        raise ArgumentFailed(error)
    return future.result()
