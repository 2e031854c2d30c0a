"""Send a call whose arguments are encoded already, and pass what comes back to its results.

A task or a stream may take several attempts, since it is repeated when its process dies.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from runtime.as_ray import cancellation
from runtime.as_ray.calling.results import CallResults
from runtime.base.concurrency.futures import SafeFuture
from runtime.calls import sharing, submit
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.stream_consumer import StreamBuffer, StreamSource


def start_attempt(
    endpoint: Endpoint, target: str, prepared: submit.PreparedCall, results: CallResults
) -> Future[Any]:
    """Call the worker `target`, and return the future of the encoded answer. Any thread may.

    The items of a stream go straight to `results`, and its answer is None. Cancelling the future
    gives the call up.
    """
    if results.travels_as_stream:
        ended, _ = start_stream(endpoint, target, prepared, results, retries=0)
        return ended

    calls: list[OutgoingCall] = []
    answer: Future[Any] = submit.create_future(endpoint, prepared.method, target, calls)
    settle = submit.make_settler(answer)
    endpoint.mailbox.run(submit.start_call, endpoint, target, prepared, settle, calls)
    _note_attempt(results, answer, lambda: next(iter(calls), None))
    return answer


def start_stream(
    endpoint: Endpoint,
    target: str,
    prepared: submit.PreparedCall,
    results: CallResults,
    retries: int,
) -> tuple[Future[None], StreamSource]:
    """Call a generator, and return the future of its end and the source of its items.

    Until the first item comes, it is an ordinary call with so many `retries`.
    """
    pump = _ItemPump(endpoint, prepared.method, target, results)
    source = StreamSource(pump, 0)
    source.open(target, prepared, retries)
    _note_attempt(results, pump.ended, lambda: source.opening_call)
    return pump.ended, source


def _note_attempt(
    results: CallResults, answer: Future[Any], find_call: Callable[[], OutgoingCall | None]
) -> None:
    """Let `why` and `ray.cancel` follow `results` to their call, until `answer` has come."""
    results.progress.list_current = answer._list_awaited
    futures = results.list_cancellable_futures()
    cancellation.attempt_finders.update(dict.fromkeys(futures, find_call))

    def forget(_: object) -> None:
        for future in futures:
            del cancellation.attempt_finders[future]

    answer.add_done_callback(forget)


class _ItemPump(StreamBuffer[Any]):
    """A buffer that stays empty: it passes each item on, so that the generator never pauses."""

    def __init__(self, endpoint: Endpoint, method: str, target: str, results: CallResults) -> None:
        super().__init__(endpoint, method, target, 1, lambda errors: errors[0])
        self._add_item: Callable[[Any], None] | None = results.add_item
        self._items_to_skip = results.item_count
        """A generator that is repeated begins with the items that have arrived already."""
        self.ended: Future[None] = Future(
            endpoint.mailbox, self.calls, self.describe, self._stop, self._list_awaited
        )

    def put(self, item: Any, source: Any = None, offset: Any = None) -> None:
        """Pass an encoded item on."""
        source.note_taken(offset)
        if self._add_item is not None and offset.items > self._items_to_skip:
            self._add_item(item)

    def end(self, index: int, error: Exception | None = None) -> None:
        """End the attempt."""
        # Drop the reference to the results. This object is in a reference cycle with its source, so
        # it would keep them alive until the next garbage collection.
        self._add_item = None
        self.ended.settle(None, error)

    def _stop(self, calls: object) -> None:
        self._add_item = None
        self._stop_sources()


def watch(future: Future[Any]) -> asyncio.Future[None]:
    """Return a future of the running loop that is done when `future` is, and never cancels it.

    Unlike an `await` of `future` itself, waiting for this does not count as a wait of the program.
    """
    signal: SafeFuture[None] = sharing.shield(future)
    return asyncio.wrap_future(signal)


def copy_answer(answer: Future[Any], results: CallResults) -> None:
    """End `results` as the attempt of `answer` has ended."""
    error = answer.exception()
    if error is None:
        results.succeed(answer.result())
    else:
        results.fail(error)
