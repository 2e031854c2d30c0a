"""Calls to a group's workers: equal arguments are serialized once, and failures become one `WorkerFailureError`."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Any, NamedTuple

from runtime.base import futures
from runtime.base.aio import signal_first_done
from runtime.calls import context, submit
from runtime.calls.future import Future
from runtime.calls.outgoing import DEFAULT_OPTIONS, CallOptions, OutgoingCall
from runtime.cluster import lockstep
from runtime.cluster.lockstep import GroupStep, Lockstep
from runtime.cluster.step_gate import TICKET
from runtime.errors import Failure, PeerLostError, RemoteError, Timeout, WorkerFailureError
from runtime.job import format_actor_name

_LAST_LINES_S = 0.3
_AFTER_DEATH_S = 0.5
_SHOWN = 4
_STEPS_OF_THE_START = {
    "group.load": "loading the class",
    "group.create": "the constructor",
    "group.join": "forming the process group",
}


class CallPart(NamedTuple):
    """Arguments, and the ranks that get them."""

    ranks: Sequence[int]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


class _Call(NamedTuple):
    """The call of one rank. `step` is None for the runtime's own methods."""

    rank: int
    step: GroupStep | None
    future: Future[Any]
    outgoing: list[OutgoingCall]


class GroupCaller:
    """Calls the ranks of one role; `agents` are theirs. `open`: by rank, when each unanswered call was sent. `lost`: the
    ranks that a call has found dead."""

    def __init__(self, role: str, agents: Sequence[context.PeerAddress]) -> None:
        self._role = role
        self._agents = agents
        self._endpoint = context.get_current().endpoint
        self._names = [format_actor_name(role, rank) for rank in range(len(agents))]
        self.open: list[dict[Future[Any], float]] = [{} for _ in agents]
        self.lost: set[int] = set()
        self.lockstep = Lockstep(role, self._endpoint, self.open)

    def send(
        self, method: str, parts: Sequence[CallPart], options: CallOptions = DEFAULT_OPTIONS
    ) -> list[tuple[int, Future[Any]]]:
        """Call the ranks of `parts`. Nothing leaves unless all can be serialized."""
        steps = self._divide_into_steps(method, parts)
        tickets = {step: self.lockstep.write_ticket(step) for step in set(steps) if step}
        calls = []
        for part, step in zip(parts, steps, strict=True):
            kwargs = dict(part.kwargs)
            if step is not None:
                kwargs[TICKET] = tickets[step]
            names = [self._names[rank] for rank in part.ranks]
            args = tuple(part.args)
            request = submit.prepare_call(self._endpoint, names, method, args, kwargs, options)
            calls += [(self._prepare_call(method, rank, step), request) for rank in part.ranks]

        sent = [(call.rank, call.future) for call, _ in calls]
        try:
            now = time.monotonic()
            for rank, future in sent:
                self.open[rank][future] = now
            self._endpoint.mailbox.run(self._start, calls)
        except BaseException:  # After a signal nobody has the futures, though they may be sent.
            futures.cancel_all([future for _, future in sent])
            raise
        for step in tickets:
            self.lockstep.note_sent(step)
        return sent

    def _divide_into_steps(self, method: str, parts: Sequence[CallPart]) -> list[GroupStep | None]:
        """Return the step of each part. A rank that gets several parts has each in another step."""
        if len(parts) == 1:
            return [self.lockstep.begin(method, parts[0].ranks)]
        ranks_by_turn: dict[int, list[int]] = {}
        turns = []
        next_turn = Counter[int]()
        for part in parts:
            turn = max((next_turn[rank] for rank in part.ranks), default=0)
            for rank in part.ranks:
                next_turn[rank] = turn + 1
            ranks_by_turn.setdefault(turn, []).extend(part.ranks)
            turns.append(turn)
        steps = {turn: self.lockstep.begin(method, ranks) for turn, ranks in ranks_by_turn.items()}
        return [steps[turn] for turn in turns]

    def _prepare_call(self, method: str, rank: int, step: GroupStep | None) -> _Call:
        caller = self._endpoint.caller
        outgoing: list[OutgoingCall] = []
        describe = partial(submit.describe_wait, caller, method, self._names[rank], outgoing)
        abandon = caller.abandon_all if step is None else partial(self.lockstep.cancel, step, rank)
        future: Future[Any] = Future(self._endpoint.mailbox, outgoing, describe, abandon)
        future.add_done_callback(partial(self._forget, rank))
        return _Call(rank, step, future, outgoing)

    def _start(self, calls: list[tuple[_Call, submit.PreparedCall]]) -> None:
        """On the loop: make the calls, all in one turn of it."""
        for call, request in calls:
            if call.step is not None and self.lockstep.fault and not call.step.is_rescue:
                call.future.settle(error=self.lockstep.build_refusal())
                continue
            waiter = partial(self._answered, request.method, call)
            submit.start_call(
                self._endpoint, self._names[call.rank], request, waiter, call.outgoing
            )

    def joined(self, method: str, some: list[Future[Any]]) -> Future[Any]:
        """The first one's result when all have answered, or the first error."""
        whole = submit.create_future(self._endpoint, method, self._role, [])

        def one_done(future: Future[Any]) -> None:
            if whole.cancelled() or future.cancelled():
                futures.cancel_all([whole, *some])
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
        call: _Call,
        _: object,
        value: Any,
        error: Exception | None,
    ) -> None:
        """On the loop. Of a worker that has died, its agent is asked for the last lines."""

        def fail(cause: str, lines: Sequence[str] = ()) -> None:
            failure = Failure(self._role, rank, agent.host, cause, tuple(lines), error)
            future.settle(error=build_group_error(method, [failure]))

        def fail_with_lines(asked: asyncio.Future[Any]) -> None:
            lines = () if asked.cancelled() or asked.exception() else asked.result()
            fail(getattr(error, "cause", "") or str(error), lines)

        rank, step, future, _ = call
        agent = self._agents[rank]
        self._forget(rank, future)  # before anybody sees the answer
        if step is not None:
            self.lockstep.note_answer(step, rank, None if error is None else _describe(error))
        if error is None:
            future.settle(value)
        elif is_death(error) and self._endpoint.running:
            self.lost.add(rank)
            name = self._names[rank]
            asked = self._endpoint.call(agent, "agent.last_lines", (name,), timeout=_LAST_LINES_S)
            asked.add_done_callback(fail_with_lines)
        else:
            fail(_describe(error))


def _describe(error: Exception) -> str:
    if isinstance(error, RemoteError):
        return f"{error.type_name}: {error.message}"
    return str(error)


def is_death(error: Exception | None) -> bool:
    return isinstance(error, PeerLostError) and not isinstance(error, RemoteError)


def build_group_error(method: str, failures: list[Failure], more: str = "") -> WorkerFailureError:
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
        return all(map(Future.done, self.futures))

    def cancel(self) -> bool:
        """Withdraw the calls; a plain method that runs is not interrupted. If a rank of a process
        group has begun it, all ranks run it."""
        return futures.cancel_all(self.futures)

    def result(self, timeout: float | None = None) -> list[Any]:
        """Raises `Timeout` after so many seconds, and the calls go on."""
        until = inf if timeout is None else time.monotonic() + timeout
        if not self.done():
            futures.wait_for_all(self.futures, timeout, or_until=_has_failed)
        is_done = self.done()  # Read first: an error may come at any moment.
        if self._errors():
            self._wait_after_failure(until)
            raise self._error()
        if not is_done:
            text = f"{self._method}(): rank {self._silent()} has not answered within {timeout:g} s"
            raise Timeout(text, timeout or 0.0)
        return [future.result() for future in self]

    def _wait_after_failure(self, until: float) -> None:
        """Wait for the other ranks, unless they may be waiting for the one that has failed."""
        while pending := [future for future in self.futures if not future.done()]:
            left = max(0.0, until - time.monotonic())
            if any(is_death(failure.error) for failure in self._failures()):
                futures.wait_for_all(pending, min(left, _AFTER_DEATH_S))
                return
            if futures.wait_for_any(pending, min(left, lockstep.AFTER_ERROR_S)):
                continue
            if not left or self._give_up(self._silent()):
                return

    def get_results(self, worker_group: object = None) -> list[Any]:
        """As `result()`."""
        return self.result()

    def __await__(self) -> Generator[Any, None, list[Any]]:
        return self._awaited().__await__()

    async def _awaited(self) -> list[Any]:
        decided: futures.SafeFuture[None] = futures.SafeFuture()
        left = set(self.futures)

        def one_done(future: Future[Any]) -> None:
            left.discard(future)
            if not left or future.cancelled() or future.exception():
                decided.settle()  # which may be said twice

        for future in self.futures:
            future.add_done_callback(one_done)
        try:
            if self.futures:
                await signal_first_done(decided).wait()
            return self.result() if self.done() else await asyncio.to_thread(self.result)
        except asyncio.CancelledError:
            self.cancel()
            raise

    def _silent(self) -> list[int]:
        return sorted({rank for rank, future in self._sent if not future.done()})

    def _errors(self) -> list[BaseException]:
        """Return the errors so far. Raises `CancelledError` if a call was cancelled."""
        errors = [future.exception() for future in self.futures if future.done()]
        return [error for error in errors if error is not None]

    def _failures(self) -> list[Failure]:
        return [
            failure
            for error in self._errors()
            if isinstance(error, WorkerFailureError)
            for failure in error.failures
        ]

    def _error(self) -> BaseException:
        # Ranks that were refused, since the group is out of step, have not failed themselves.
        refusals = [error for error in self._errors() if not getattr(error, "failures", None)]
        failures = self._failures()
        if not failures:
            return refusals[0]
        silent = self._silent()
        more = f"; rank {silent} is still in the call" if silent else ""
        error = build_group_error(self._method, failures, more)
        if refusals:
            error.args = (f"{error}\n{refusals[0]}",)
        for key, future in enumerate(self) if self._by_item else self._sent:
            future.add_done_callback(partial(_keep, error.partial, key))
        return error


def _has_failed(future: futures.SafeFuture[Any]) -> bool:
    return future.cancelled() or future.exception() is not None


def _keep(results: dict[int, Any], key: int, future: Future[Any]) -> None:
    if not future.cancelled() and not future.exception():
        results[key] = future.result()
