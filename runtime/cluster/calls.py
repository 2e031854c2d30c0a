"""Calls to a group's workers: equal arguments are serialized once, and failures become one `WorkerFailureError`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from concurrent import futures
from functools import partial
from math import inf
from typing import Any, NamedTuple

from runtime.aio import first_done
from runtime.errors import Failure, PeerLostError, RemoteError, Timeout, WorkerFailureError
from runtime.job import actor_name
from runtime.peer import context, gather
from runtime.peer.future import Future
from runtime.peer.outgoing import DEFAULT, Outgoing

_LAST_LINES_S, _AFTER_DEATH_S, _AFTER_ERROR_S = 0.3, 0.5, 5.0
_SHOWN = 4
_STEPS_OF_THE_START = {
    "group.load": "loading the class",
    "group.create": "the constructor",
    "group.join": "forming the process group",
}


class Part(NamedTuple):
    """Arguments, and the ranks that get them."""

    ranks: Sequence[int]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


class Caller:
    """Calls the ranks of one role; `agents` are theirs. `open`: by rank, when each unanswered call was sent. `lost`: the
    ranks that a call has found dead."""

    def __init__(self, role: str, agents: Sequence[context.PeerAddress]) -> None:
        self._role, self._agents, self._endpoint = role, agents, context.current().endpoint
        self.open: list[dict[Future[Any], float]] = [{} for _ in agents]
        self.lost: set[int] = set()

    def send(self, method: str, parts: Sequence[Part]) -> list[tuple[int, Future[Any]]]:
        """Nothing leaves unless all can be serialized."""
        endpoint, requests, sent, starts = self._endpoint, [], [], []
        for ranks, args, kwargs in parts:
            names = tuple(actor_name(self._role, rank) for rank in ranks)
            request = gather.request(endpoint, names, method, tuple(args), dict(kwargs), DEFAULT)
            requests += [(rank, name, request) for rank, name in zip(ranks, names, strict=True)]
        for rank, name, request in requests:
            calls: list[Outgoing] = []
            future = gather.future_of(endpoint, method, name, calls)
            self.open[rank][future] = time.monotonic()
            future.add_done_callback(partial(self._forget, rank))
            sent.append((rank, future))
            waiter = partial(self._answered, method, rank, future)
            starts.append(partial(gather.start, endpoint, name, request, waiter, calls))
        endpoint.mailbox.run(_run_all, starts)
        return sent

    def joined(self, method: str, some: list[Future[Any]]) -> Future[Any]:
        """The first one's result when all have answered, or the first error."""
        whole = gather.future_of(self._endpoint, method, self._role, [])

        def one_done(future: Future[Any]) -> None:
            if whole.cancelled() or future.cancelled():
                for other in (whole, *some):
                    other.cancel()
            elif future is not whole and (error := future.exception()):
                whole.settle(error=error)
            elif all(other.done() for other in some) and not whole.done():
                error = next(filter(None, (other.exception() for other in some)), None)
                whole.settle(None if error else some[0].result(), error)

        for future in (whole, *some):
            future.add_done_callback(one_done)
        return whole

    def _forget(self, rank: int, future: Future[Any]) -> None:
        self.open[rank].pop(future, None)

    def _answered(
        self,
        method: str,
        rank: int,
        future: Future[Any],
        _: object,
        value: Any,
        error: Exception | None,
    ) -> None:
        """On the loop. Of a worker that has died, its agent is asked for the last lines."""

        def fail(cause: str, lines: Sequence[str] = ()) -> None:
            failure = Failure(self._role, rank, agent.host, cause, tuple(lines), error)
            future.settle(error=failed(method, [failure]))

        def fail_with_lines(asked: asyncio.Future[Any]) -> None:
            lines = () if asked.cancelled() or asked.exception() else asked.result()
            fail(getattr(error, "cause", "") or str(error), lines)

        agent = self._agents[rank]
        self._forget(rank, future)  # before anybody sees the answer
        if error is None:
            future.settle(value)
        elif isinstance(error, RemoteError):
            fail(f"{error.type_name}: {error.message}")
        elif is_death(error) and self._endpoint.running:
            self.lost.add(rank)
            name = actor_name(self._role, rank)
            asked = self._endpoint.call(agent, "agent.last_lines", (name,), timeout=_LAST_LINES_S)
            asked.add_done_callback(fail_with_lines)
        else:
            fail(str(error))


def _run_all(starts: list[partial[None]]) -> None:
    for start in starts:
        start()


def is_death(error: Exception | None) -> bool:
    return isinstance(error, PeerLostError) and not isinstance(error, RemoteError)


def failed(method: str, failures: list[Failure], more: str = "") -> WorkerFailureError:
    """Its cause is the first failure, and a death comes before what others have raised."""
    failures = sorted(failures, key=lambda failure: not is_death(failure.error))
    what = _STEPS_OF_THE_START.get(method, f"{method}()")
    ranks = ", ".join(map(str, sorted({failure.rank for failure in failures})))
    lines = [f"{what} of {failures[0].role} failed in rank {ranks}{more}"]
    by_cause: dict[str, Failure] = {}
    for failure in failures:
        by_cause.setdefault(failure.cause, failure)
    for failure in list(by_cause.values())[:_SHOWN]:
        lines.append(f"  rank {failure.rank} on {failure.host}: {failure.cause}")
        lines += [f"    | {line}" for line in failure.last_lines[-10:]]
    error = WorkerFailureError("\n".join(lines), failures, {})
    error.__cause__ = failures[0].error
    return error


class MultiWorkerFuture(list[Future[Any]]):
    """The list of a call's futures, one for each result. `result()` or `await` gives all results, or one `WorkerFailureError`.

    `called_workers` and `return_from_workers` are ranks."""

    def __init__(
        self,
        method: str,
        sent: list[tuple[int, Future[Any]]],
        kept: Iterable[int],
        give_up: Callable[[list[int]], bool],
        by_item: bool = False,
    ) -> None:
        """`kept`: the ranks whose results count. `give_up`: whether to wait no longer for these ranks, after another has
        raised. `by_item`: the keys of an error's `partial` are places in this list, not ranks."""
        kept = set(kept)
        super().__init__(future for rank, future in sent if rank in kept)
        self._method, self._sent, self._give_up, self._by_item = method, sent, give_up, by_item
        self.futures = [future for _, future in sent]
        self.called_workers = [rank for rank, _ in sent]
        self.return_from_workers = [rank for rank, _ in sent if rank in kept]

    __hash__ = object.__hash__  # type: ignore[assignment]  # for asyncio.gather

    def done(self) -> bool:
        """Whether all have answered."""
        return all(future.done() for future in self.futures)

    def cancel(self) -> bool:
        """Withdraw the calls; a plain method that runs is not interrupted."""
        return any([future.cancel() for future in self.futures])  # noqa: C419 - all of them

    def result(self, timeout: float | None = None) -> list[Any]:
        """Raises `Timeout` after so many seconds, and the calls go on."""
        until = inf if timeout is None else time.monotonic() + timeout
        while pending := [future for future in self.futures if not future.done()]:
            failures, left = self._failures(), max(0.0, until - time.monotonic())
            if any(is_death(failure.error) for failure in failures):
                futures.wait(pending, min(left, _AFTER_DEATH_S))
                break
            if futures.wait(pending, min(left, _AFTER_ERROR_S), futures.FIRST_EXCEPTION).done:
                continue
            if failures and (not left or self._give_up(self._silent())):
                break
            if not left:
                raise Timeout(
                    f"{self._method}(): rank {self._silent()} has not answered within {timeout:g} s",
                    timeout or 0.0,
                )
        if failures := self._failures():
            raise self._error(failures)
        return [future.result() for future in self]

    def get_results(self, worker_group: object = None) -> list[Any]:
        """As `result()`."""
        return self.result()

    def __await__(self) -> Generator[Any, None, list[Any]]:
        return self._awaited().__await__()

    async def _awaited(self) -> list[Any]:
        decided, left = futures.Future[None](), set(self.futures)

        def one_done(future: Future[Any]) -> None:
            left.discard(future)
            if not left or future.cancelled() or future.exception():
                decided.cancel()  # which may be said twice

        for future in self.futures:
            future.add_done_callback(one_done)
        try:
            if self.futures:
                await first_done(decided).wait()
            return self.result() if self.done() else await asyncio.to_thread(self.result)
        except asyncio.CancelledError:
            self.cancel()
            raise

    def _silent(self) -> list[int]:
        return sorted({rank for rank, future in self._sent if not future.done()})

    def _failures(self) -> list[Failure]:
        errors = (future.exception() for future in self.futures if future.done())
        return [
            failure
            for error in errors
            if isinstance(error, WorkerFailureError)
            for failure in error.failures
        ]

    def _error(self, failures: list[Failure]) -> WorkerFailureError:
        silent = self._silent()
        more = f"; rank {silent} is still in the call" if silent else ""
        error = failed(self._method, failures, more)
        for key, future in enumerate(self) if self._by_item else self._sent:
            future.add_done_callback(partial(_keep, error.partial, key))
        return error


def _keep(results: dict[int, Any], key: int, future: Future[Any]) -> None:
    if not future.cancelled() and not future.exception():
        results[key] = future.result()
