"""Call an actor's method that has several results: a generator, or one with `num_returns`."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from typing import Any

from runtime.as_ray.calling import attempts
from runtime.as_ray.calling.results import CallResults, split_result
from runtime.as_ray.failures import UserCodeFailure
from runtime.as_ray.signatures import READY_METHOD
from runtime.calls.actor import RoleActor
from runtime.calls.future import Future
from runtime.calls.group_calls.gather import is_callee_lost
from runtime.calls.stream_consumer import StreamSource

SPLIT_METHOD = "__ray_split__"
"""The generator that each actor exports, which calls a method and yields the parts of its result.

Its arguments are the method's name, the number of parts, and the arguments of the method.
"""


class MethodStream:
    """One such call, at the caller. It is repeated as `max_task_retries` allows."""

    def __init__(self, worker: RoleActor, results: CallResults, handle: object) -> None:
        self._worker = worker
        self._results = results
        self._retries_left = worker._options.retry
        self._handle = handle
        """This keeps the actor alive until the call has ended."""

    def start(self, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Copy the arguments and make the call. Raise `MisuseError` if they cannot be sent."""
        self._prepared = self._worker._prepare_call(method, args, kwargs)
        self._send()

    def _send(self) -> None:
        worker = self._worker
        answer, source = attempts.start_stream(
            worker._endpoint, worker.name, self._prepared, self._results, self._retries_left
        )
        answer.add_done_callback(functools.partial(self._on_answer, source))
        self._results.completion.add_done_callback(lambda _: answer.cancel())

    def _on_answer(self, source: StreamSource, answer: Future[Any]) -> None:
        if answer.cancelled():
            return
        # The call that opened the stream may have used up some of the retries.
        if source.opening_call is not None:
            self._retries_left = source.opening_call.retries_left
        if is_callee_lost(answer.exception()) and self._retries_left:
            self._retries_left -= 1
            # Call `READY_METHOD` before opening the stream again. Only an ordinary call finds out
            # whether the actor restarts or is dead for good.
            self._worker.call(READY_METHOD).add_done_callback(self._on_restart)
        else:
            attempts.copy_answer(answer, self._results)

    def _on_restart(self, ready: Future[Any]) -> None:
        error = ready.exception()
        if error is not None:
            self._results.fail(error)
        elif not self._results.completion.done():
            self._send()


def make_split_handler(
    handlers: Mapping[str, Callable[..., Any]], *, is_async: bool
) -> Callable[..., Any]:
    """Return the handler of `SPLIT_METHOD`, for the `handlers` of an actor's methods by name."""
    return functools.partial(_split_async if is_async else _split, handlers)


def _split(
    handlers: Mapping[str, Any], name: str, count: int, /, *args: Any, **kwargs: Any
) -> Iterator[Any]:
    yield from _split_or_fail(name, handlers[name](*args, **kwargs), count)


async def _split_async(
    handlers: Mapping[str, Any], name: str, count: int, /, *args: Any, **kwargs: Any
) -> AsyncIterator[Any]:
    for part in _split_or_fail(name, await handlers[name](*args, **kwargs), count):
        yield part


def _split_or_fail(name: str, result: Any, count: int) -> list[Any]:
    try:
        return split_result(result, count)
    except Exception as error:  # noqa: BLE001 - iterating over the result runs the user's code
        raise UserCodeFailure(name, error) from None
