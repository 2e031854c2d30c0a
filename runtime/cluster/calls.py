"""Calls to a group's workers: equal arguments are serialized once, and failures become one `WorkerFailureError`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Generator, Mapping, Sequence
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
        endpoint, sent, starts = self._endpoint, [], []
        names = [[actor_name(self._role, rank) for rank in part.ranks] for part in parts]
        requests = [
            gather.request(endpoint, tuple(to), method, tuple(p.args), dict(p.kwargs), DEFAULT)
            for p, to in zip(parts, names, strict=True)
        ]
        for part, request in zip(parts, requests, strict=True):
            for rank in part.ranks:
                name, calls = actor_name(self._role, rank), list[Outgoing]()
                future = gather.future_of(endpoint, method, name, calls)
                self.open[rank][future] = time.monotonic()
                future.add_done_callback(partial(self._forget, rank))
                sent.append((rank, future))
                starts.append(
                    partial(
                        gather.start,
                        endpoint,
                        name,
                        request,
                        partial(self._answered, method, rank, future),
                        calls,
                    )
                )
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

        def fail(cause: str, asked: asyncio.Future[Any] | None = None) -> None:
            lines = (
                asked.result() if asked and not asked.cancelled() and not asked.exception() else ()
            )
            future.settle(
                error=failed(
                    method,
                    [
                        Failure(
                            self._role, rank, self._agents[rank].host, cause, tuple(lines), error
                        )
                    ],
                    {},
                )
            )

        self._forget(rank, future)
        if error is None:
            future.settle(value)
        elif is_death(error) and self._endpoint.running:
            self.lost.add(rank)
            asked = self._endpoint.call(
                self._agents[rank],
                "agent.last_lines",
                (actor_name(self._role, rank),),
                timeout=_LAST_LINES_S,
            )
            asked.add_done_callback(partial(fail, getattr(error, "cause", "") or str(error)))
        else:
            fail(
                f"{error.type_name}: {error.message}"
                if isinstance(error, RemoteError)
                else str(error)
            )


def _run_all(starts: list[partial[None]]) -> None:
    for start in starts:
        start()


def is_death(error: Exception | None) -> bool:
    return isinstance(error, PeerLostError) and not isinstance(error, RemoteError)


def failed(
    method: str, failures: list[Failure], results: dict[int, Any], more: str = ""
) -> WorkerFailureError:
    """Its cause is the first failure, and a death comes before what others have raised."""
    failures = sorted(failures, key=lambda failure: not is_death(failure.error))
    what = "the constructor" if method == "group.create" else f"{method}()"
    lines = [
        f"{what} of {failures[0].role} failed in rank {', '.join(map(str, sorted({f.rank for f in failures})))}{more}"
    ]
    for failure in list({f.cause: f for f in reversed(failures)}.values())[::-1][:_SHOWN]:
        lines += [
            f"  rank {failure.rank} on {failure.host}: {failure.cause}",
            *(f"    | {line}" for line in failure.last_lines[-10:]),
        ]
    error = WorkerFailureError("\n".join(lines), failures, results)
    error.__cause__ = failures[0].error
    return error


class MultiWorkerFuture(list[Future[Any]]):
    """The list of a call's futures, one for each result. `result()` or `await` gives all results, or one `WorkerFailureError`.

    `called_workers` and `return_from_workers` are ranks."""

    def __init__(
        self,
        method: str,
        sent: list[tuple[int, Future[Any]]],
        kept: Callable[[int], bool],
        give_up: Callable[[list[int]], bool],
    ) -> None:
        super().__init__(future for rank, future in sent if kept(rank))
        self._method, self._sent, self._give_up, self._by_item = method, sent, give_up, False
        self.called_workers, self.futures = (
            [rank for rank, _ in sent],
            [future for _, future in sent],
        )
        self.return_from_workers = list(filter(kept, self.called_workers))

    __hash__ = object.__hash__  # type: ignore[assignment]  # for asyncio.gather

    def done(self) -> bool:
        """Whether all have answered."""
        return all(future.done() for future in self.futures)

    def cancel(self) -> bool:
        """Withdraw the calls; a plain method that runs is not interrupted."""
        return any([future.cancel() for future in self.futures])  # noqa: C419 - all of them

    def result(self, timeout: float | None = None) -> list[Any]:
        """Raises `Timeout` after so many seconds, and the calls go on."""
        until, pending = (
            None if timeout is None else time.monotonic() + timeout,
            set[Any](self.futures),
        )
        while pending := {future for future in pending if not future.done()}:
            failures, left = (
                self._failures(),
                inf if until is None else max(0.0, until - time.monotonic()),
            )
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
        error = failed(
            self._method,
            failures,
            {},
            f"; rank {silent} is still in the call" if (silent := self._silent()) else "",
        )
        for key, future in enumerate(self) if self._by_item else self._sent:
            keep = partial(_keep, error.partial, key)
            keep(future) if future.done() else future.add_done_callback(keep)
        return error


def _keep(results: dict[int, Any], key: int, future: Future[Any]) -> None:
    if not future.cancelled() and not future.exception():
        results[key] = future.result()
