"""Provide `MultiWorkerFuture`, the future of one call to several workers of a group."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any

from runtime.base import waits
from runtime.base.concurrency import futures
from runtime.base.concurrency.aio import signal_first_done
from runtime.calls.future import Future
from runtime.calls.group_calls.gather import is_callee_lost
from runtime.cluster import lockstep
from runtime.cluster.call_errors import build_group_error
from runtime.errors import Failure, Timeout, WorkerFailureError

_ANSWER_TIMEOUT_AFTER_DEATH_S = 0.5
"""How long the other ranks get to answer after one has died."""


class MultiWorkerFuture(list[Future[Any]]):
    """The futures of one call to several workers.

    A `MultiWorkerFuture` is a list with one future per result. `result()` or `await` gives all
    results, or raises one `WorkerFailureError`. `called_workers` lists the called ranks, and
    `return_from_workers` the ranks whose results are returned.
    """

    def __init__(
        self,
        method: str,
        sent: list[tuple[int, Future[Any]]],
        kept: Iterable[int],
        give_up: Callable[[list[int]], bool],
        by_item: bool = False,
    ) -> None:
        """Combine the calls in `sent`, of which only the ranks in `kept` give a result.

        After one rank has raised, `give_up(ranks)` decides whether to stop waiting for the others.
        With `by_item`, the keys of an error's `partial` are positions in this list, not ranks.
        """
        kept = set(kept)
        super().__init__(future for rank, future in sent if rank in kept)
        self._method = method
        self._sent_calls = sent
        self._should_give_up = give_up
        self._is_by_item = by_item
        self.futures = [future for _, future in sent]
        self.called_workers = [rank for rank, _ in sent]
        self.return_from_workers = [rank for rank, _ in sent if rank in kept]

    __hash__ = object.__hash__  # type: ignore[assignment]  # `asyncio.gather` needs it

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle it as a plain list of futures, since only the program knows the group."""
        return list, (list(self),)

    def done(self) -> bool:
        """Return whether all workers have answered."""
        return all(map(Future.done, self.futures))

    def cancel(self) -> bool:
        """Cancel the calls. A sync method that is running is not interrupted.

        If one rank of a process group has begun a cancelled call, all ranks still run that call.
        """
        return futures.cancel_all(self.futures)

    def result(self, timeout: float | None = None) -> list[Any]:
        """Wait for all results. After a `Timeout`, the calls continue."""
        deadline = math.inf if timeout is None else time.monotonic() + timeout
        if not self.done():
            futures.wait_for_all(self.futures, timeout, or_until=futures.has_failed)
        # Call `done` before looking for errors. In the other order, a call could fail in between,
        # and the group would count as done without an error.
        is_done = self.done()
        if self._list_errors():
            self._wait_after_failure(deadline)
            raise self._build_error()
        if not is_done:
            for future in self.futures:
                future._note_timeout()
            ranks = self._list_pending_ranks()
            text = f"{self._method}(): rank {ranks} has not answered within {timeout:g} s"
            raise Timeout(text, timeout or 0.0)
        return [future.result() for future in self]

    def get_results(self, worker_group: object = None) -> list[Any]:
        """Return all workers' results, as `result()` does, and ignore the argument."""
        return self.result()

    def __await__(self) -> Generator[Any, None, list[Any]]:
        return self._wait_async().__await__()

    async def _wait_async(self) -> list[Any]:
        """Wait for all results without blocking the loop. Cancelling the task cancels the calls."""
        try:
            with waits.Wait(partial(futures.list_awaited, self.futures), True, self.futures):
                await signal_first_done(signal_all_done_or_failed(self.futures)).wait()
            if self.done():
                return self.result()
            # A rank has failed. Run `result` on a thread, since it may block while it waits for the
            # other ranks.
            return await asyncio.to_thread(self.result)
        except asyncio.CancelledError:
            self.cancel()
            raise

    def _wait_after_failure(self, deadline: float) -> None:
        """Wait for the other ranks, unless they may be waiting for the one that has failed."""
        while True:
            pending = [future for future in self.futures if not future.done()]
            if not pending:
                return
            time_left = max(0.0, deadline - time.monotonic())
            if any(is_callee_lost(failure.error) for failure in self._list_failures()):
                futures.wait_for_all(pending, min(time_left, _ANSWER_TIMEOUT_AFTER_DEATH_S))
                return
            if futures.wait_for_any(pending, min(time_left, lockstep.AFTER_ERROR_S)):
                continue
            if not time_left or self._should_give_up(self._list_pending_ranks()):
                return

    def _list_pending_ranks(self) -> list[int]:
        return sorted({rank for rank, future in self._sent_calls if not future.done()})

    def _list_errors(self) -> list[BaseException]:
        """Return the errors so far. Raises `CancelledError` if a call was cancelled."""
        errors = [future.exception() for future in self.futures if future.done()]
        return [error for error in errors if error is not None]

    def _list_failures(self) -> list[Failure]:
        failures = []
        for error in self._list_errors():
            if isinstance(error, WorkerFailureError):
                failures += error.failures
        return failures

    def _build_error(self) -> BaseException:
        """Combine the errors of all ranks. Results that come later still reach its `partial`."""
        # An error without `failures` is a refusal: the call was not run because the group is out of
        # step. Such a rank has not failed itself.
        refusals = [error for error in self._list_errors() if not getattr(error, "failures", None)]
        failures = self._list_failures()
        if not failures:
            return refusals[0]

        pending_ranks = self._list_pending_ranks()
        remark = f"; rank {pending_ranks} is still in the call" if pending_ranks else ""
        error = build_group_error(self._method, failures, remark)
        if refusals:
            error.args = (f"{error}\n{refusals[0]}",)

        keyed_futures = enumerate(self) if self._is_by_item else self._sent_calls
        for key, future in keyed_futures:
            future.add_done_callback(partial(_store_result, error.partial, key))
        return error


def signal_all_done_or_failed(calls: list[Future[Any]]) -> futures.SafeFuture[Any]:
    """Return a future that is done when all `calls` have succeeded, or as soon as one has not.

    Its result is that call, or else the first. It is None if there are no calls.
    """
    signal: futures.SafeFuture[Any] = futures.SafeFuture()
    pending = set(calls)

    def on_done(call: Future[Any]) -> None:
        if futures.has_failed(call):
            signal.settle(call)  # Settling it a second time does nothing.
        pending.discard(call)
        if not pending:
            signal.settle(calls[0])

    for call in calls:
        call.add_done_callback(on_done)
    if not calls:
        signal.settle()
    return signal


def _store_result(results: dict[int, Any], key: int, future: Future[Any]) -> None:
    if not future.cancelled() and not future.exception():
        results[key] = future.result()
