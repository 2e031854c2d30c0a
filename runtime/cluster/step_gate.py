"""Keeps a worker from running ahead of a step that may have left its process group out of step.

A *step* is one call to several ranks. If it fails in one rank, the others may wait in a collective
of that step, and this rank's next collective would be paired with it. So the rank holds its later
calls until the program's `lockstep.Lockstep` has compared the ranks, and clears or refuses them.

The methods in `exports` run beside the user's methods. There is no lock: each change is one
operation on a set or a dictionary, and a call that is held looks again every few milliseconds.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, NamedTuple

from runtime.calls.method import RESERVED_PREFIX
from runtime.cluster.collectives import Counts, count_collectives
from runtime.errors import WorkerFailureError

log = logging.getLogger(__name__)

TICKET = "__step__"
"""The keyword argument that carries a call's `Ticket`."""
METHOD_PREFIX = RESERVED_PREFIX + "steps."
"""Reserved, so that these calls wait for no broadcast and a shutdown does not wait for them."""

_LOOK_AGAIN_S = 0.002
_REMEMBERED_STEPS = 1024


class Ticket(NamedTuple):
    """Says where a call stands among those that the program has made of the group."""

    number: float
    is_step: bool
    """Whether other ranks get this call, too."""
    previous: int | Sequence[int]
    """The last plain step that was sent to this rank. A list is by rank."""


_NO_TICKET = Ticket(math.inf, False, 0)
"""For calls by a `RoleGroup`."""


@dataclass(slots=True, eq=False)
class _Run:
    """A call that runs in a worker with a process group."""

    number: float
    is_step: bool
    is_plain: bool
    counts_before: Counts | None
    """None if it is async and another call has run beside it: the counts are not its own."""


class StepGate:
    """Guards the methods of one worker. Wrap each with `wrap`, and export `exports()`."""

    def __init__(self, count: Callable[[int], Counts | None] = count_collectives) -> None:
        self._count = count
        self._rank = 0
        self._workers = 1
        self._is_plain: dict[str, bool] = {}
        self._async_turn = asyncio.Lock()

        self._reached: float = 0
        """The last plain step that has had its turn, though it may be held."""
        self._passed: float = 0
        """The last plain step that was let through."""
        self._skipped: dict[int, int] = {}
        """Plain steps that need not run here, each with the step before it."""
        self._paused: set[int] = set()
        self._dropped: set[int] = set()
        self._failed: dict[float, float] = {}
        """Steps that have raised here, each with the number above which calls are held for it."""
        self._refusal = ""
        self._refused_up_to: float = 0
        """The last call that the program made before it knew that the ranks are out of step."""
        self._warned: set[str] = set()

        self._running: set[_Run] = set()
        self._collectives: dict[float, Counts | None] = {}
        """How many collectives each of the latest steps has begun."""
        self._remembered: deque[float] = deque()

    def exports(self) -> dict[str, Callable[..., Any]]:
        """Return the methods that the program calls, by name."""
        methods = (self.open, self.report, self.clear, self.refuse, self.pause, self.resume)
        return {f"{METHOD_PREFIX}{method.__name__}": method for method in methods}

    def wrap(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return `method` with the guard before it."""
        if inspect.isgeneratorfunction(method) or inspect.isasyncgenfunction(method):
            return self._wrap_generator(name, method)
        is_plain = not inspect.iscoroutinefunction(method)
        self._is_plain[name] = is_plain

        def plain(*args: Any, **kwargs: Any) -> Any:
            ticket = Ticket(*kwargs.pop(TICKET, _NO_TICKET))
            self._wait_for_turn(ticket)
            run = self._begin(ticket, is_plain=True)
            try:
                result = method(*args, **kwargs)
                self._refuse_collectives(run)
                return result
            except BaseException as error:
                self._note_failure(ticket, holds_above=0)
                if ticket == _NO_TICKET:
                    self._warn_of_unguarded_failure(name, error)
                raise
            finally:
                self._end(run)

        async def awaited(*args: Any, **kwargs: Any) -> Any:
            ticket = Ticket(*kwargs.pop(TICKET, _NO_TICKET))
            await self._await_turn(ticket)
            run = self._begin(ticket, is_plain=False)
            try:
                result = await method(*args, **kwargs)
                self._refuse_collectives(run)
                return result
            except BaseException as error:
                # It may have overtaken plain calls, which the other ranks are waiting for.
                self._note_failure(ticket, holds_above=ticket.number)
                if ticket == _NO_TICKET:
                    self._warn_of_unguarded_failure(name, error)
                raise
            finally:
                self._end(run)

        return functools.update_wrapper(plain if is_plain else awaited, method)

    def _wrap_generator(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Hold or refuse the start of a stream like any call. A stream is no step itself."""

        def plain(*args: Any, **kwargs: Any) -> Iterator[Any]:
            self._wait_for_turn(_NO_TICKET)
            try:
                yield from method(*args, **kwargs)
            except Exception as error:
                self._warn_of_unguarded_failure(name, error)
                raise

        async def awaited(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            await self._await_turn(_NO_TICKET)
            try:
                async with aclosing(method(*args, **kwargs)) as items:
                    async for item in items:
                        yield item
            except Exception as error:
                self._warn_of_unguarded_failure(name, error)
                raise

        is_plain = inspect.isgeneratorfunction(method)
        return functools.update_wrapper(plain if is_plain else awaited, method)

    # -- around the user's methods ------------------------------------------------------------

    async def _await_turn(self, ticket: Ticket) -> None:
        """Hold an async call. Raises if it must not run."""
        async with self._async_turn:  # Calls that were held begin in their order.
            while self._is_held(ticket):  # noqa: ASYNC110 - another thread ends the hold
                await asyncio.sleep(_LOOK_AGAIN_S)

    def _wait_for_turn(self, ticket: Ticket) -> None:
        """Hold a plain call. Raises if it must not run."""
        number = ticket.number
        if ticket.is_step:
            self._reached = max(self._reached, number)
        while self._is_held(ticket) or number in self._paused or self._misses_step(ticket):
            time.sleep(_LOOK_AGAIN_S)
        if number in self._dropped:
            raise WorkerFailureError("the call was cancelled")
        if ticket.is_step:
            self._passed = max(self._passed, number)
            if self._skipped or self._dropped:
                self._forget_steps_before(number)

    def _is_held(self, ticket: Ticket) -> bool:
        """Tell whether a failed step holds this call. Raises if the ranks are out of step."""
        if self._refusal:
            if self._is_rescue(ticket):
                return False
            raise WorkerFailureError(self._refusal)
        if not self._failed:
            return False
        return any(ticket.number > above for above in self._failed.copy().values())

    def _is_rescue(self, ticket: Ticket | _Run) -> bool:
        """Tell whether the program has called this rank alone, knowing that it is out of step."""
        is_later = self._refused_up_to < ticket.number < math.inf
        return bool(self._refusal) and is_later and not ticket.is_step

    def _refuse_collectives(self, run: _Run | None) -> None:
        """Raise if a rescue has begun a collective, which may have met one of another step."""
        if run is None or not self._is_rescue(run):
            return
        counts = self._count_since(run.counts_before) or {}
        if any(counts.values()):
            raise WorkerFailureError(f"the call has used a collective, but {self._refusal}")

    def _warn_of_unguarded_failure(self, name: str, error: BaseException) -> None:
        """Warn once for each method. Only the caller knows whether other ranks have this call."""
        is_new = isinstance(error, Exception) and name not in self._warned
        if is_new and self._count(self._workers) is not None:
            self._warned.add(name)
            log.warning(
                "%s() has failed in rank %d of a process group, in a call that is not kept in "
                "step. If other ranks have begun a collective in it, later collectives give wrong "
                "values: make the group anew",
                name,
                self._rank,
            )

    def _misses_step(self, ticket: Ticket) -> bool:
        """Tell whether an earlier step never got here, as when its arguments could not be read."""
        if self._is_rescue(ticket):
            return False
        previous = ticket.previous
        if not isinstance(previous, int):
            previous = previous[self._rank]
        while previous in self._skipped:
            previous = self._skipped[previous]
        return previous > self._passed and self._count(self._workers) is not None

    def _forget_steps_before(self, number: float) -> None:
        for old in [*self._skipped, *self._dropped]:
            if old < number:
                self._skipped.pop(old, None)
                self._dropped.discard(old)

    def _begin(self, ticket: Ticket, is_plain: bool) -> _Run | None:
        counts = self._count(self._workers)
        if counts is None:
            return None
        run = _Run(ticket.number, ticket.is_step, is_plain, counts)
        self._running.add(run)
        if ticket.number in self._collectives:  # The program has been told that it never ran.
            self._running.discard(run)
            raise WorkerFailureError("the call was given up")
        if len(self._running) > 1:
            for other in self._running.copy():
                if not other.is_plain:
                    other.counts_before = None
        return run

    def _note_failure(self, ticket: Ticket, holds_above: float) -> None:
        is_awaited = ticket.is_step and ticket.number not in self._dropped
        if is_awaited and self._count(self._workers) is not None:
            self._failed[ticket.number] = holds_above

    def _end(self, run: _Run | None) -> None:
        if run is None:
            return
        if run.is_step:
            self._collectives[run.number] = self._count_since(run.counts_before)
            self._remembered.append(run.number)
            while len(self._remembered) > _REMEMBERED_STEPS:
                self._collectives.pop(self._remembered.popleft(), None)
        self._running.discard(run)

    def _count_since(self, before: Counts | None) -> Counts | None:
        now = self._count(self._workers)
        if before is None or now is None:
            return None
        return {name: count - before.get(name, 0) for name, count in now.items()}

    # -- for the program ----------------------------------------------------------------------

    async def open(self, rank: int, workers: int, last_step: int) -> dict[str, bool]:
        """Begin after `last_step`. Return for each method whether it is a plain one."""
        self._rank = rank
        self._workers = workers
        self._reached = self._passed = last_step
        return self._is_plain

    async def report(self, number: int, has_failed: bool) -> tuple[bool, Counts] | None:
        """Return whether that step runs, and its collectives so far. None: no process group.

        A step that `has_failed` here, as by a deadline, does not begin after this.
        """
        now = self._count(self._workers)
        if now is None:
            return None
        none_begun = dict.fromkeys(now, 0)
        if has_failed and self._collectives.setdefault(number, none_begun) is none_begun:
            self._remembered.append(number)
        for run in self._running.copy():
            if run.number == number:
                counts = self._count_since(run.counts_before)
                if run in self._running:  # Else the next call's collectives may be among them.
                    return True, counts or {}
        return False, self._collectives.get(number, none_begun) or {}

    async def clear(self, number: int, previous: int | None) -> None:
        """Go on after a step that has failed or was withdrawn. `previous`: None if it is async."""
        self._failed.pop(number, None)
        if previous is not None:
            self._skipped[number] = previous

    async def refuse(self, reason: str, last_call: int) -> None:
        """Refuse all calls from now on, but those to this rank alone that follow `last_call`."""
        self._refused_up_to = last_call
        self._refusal = reason

    async def pause(self, number: int) -> tuple[bool, bool]:
        """Keep a cancelled plain step from beginning: until `resume`, or without peers for good.

        Return whether this worker has a process group, and whether the step has begun.
        """
        is_member = self._count(self._workers) is not None
        if is_member:
            self._paused.add(number)
        else:
            self._dropped.add(number)
        return is_member, number <= self._reached

    async def resume(self, number: int, is_withdrawn: bool) -> None:
        """End the pause of a step: it runs, unless it is withdrawn."""
        if is_withdrawn:
            self._dropped.add(number)
        self._paused.discard(number)
