"""Keep a worker from running ahead of a step that may have left its process group out of step.

A *step* is one call to several ranks. If it fails in one rank, the others may wait in a collective
of that step, and this rank's next collective would be paired with it. So the rank holds its later
calls until the program's `Lockstep` has compared the ranks, and has cleared or refused them.

Once the ranks are out of step, only a *rescue* may run: a later call to one rank alone, for example
to save its state.

The control methods run on the peer loop, beside the user's methods. There is no lock: each change
is one operation on a set or a dictionary, and a call that is held polls.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any, NamedTuple

from runtime.base.messages import encode
from runtime.calls.method import RESERVED_PREFIX, change_rpc_options, is_generator_function
from runtime.cluster.collectives import CollectiveCounts, count_collectives
from runtime.cluster.messages import PauseAnswer, StepReport
from runtime.errors import WorkerFailureError

TICKET_KEYWORD = "__step__"
"""The keyword argument that carries a call's `Ticket`."""
METHOD_PREFIX = RESERVED_PREFIX + "steps."
"""The prefix of the control methods. No broadcast delays them, and no shutdown waits for them."""

_POLL_INTERVAL_S = 0.002
_MAX_REMEMBERED_STEPS = 1024


class Ticket(NamedTuple):
    """The position of a call among all that the program has made to the group."""

    number: float
    is_step: bool
    """Whether other ranks get this call, too."""
    previous: int | Sequence[int]
    """The last sync step that was sent to this rank. If that differs by rank, it is a list."""


_NO_TICKET = Ticket(math.inf, False, 0)
"""The ticket of a stream, and of a call through an ordinary `RoleGroup`."""


@dataclass(slots=True, eq=False)
class _CountedCall:
    """A running call whose collectives are counted, since the worker has a process group."""

    number: float
    is_step: bool
    is_sync: bool
    counts_before: CollectiveCounts | None
    """The counts at its start. None if it is async and shares them with a call beside it."""


class StepGate:
    """Decides for each call of one worker whether it runs now, waits or is refused."""

    def __init__(self, count: Callable[[int], CollectiveCounts | None] = count_collectives) -> None:
        """Create a gate. `count` is `count_collectives`, or a stand-in for it in tests."""
        self._count_collectives = count
        self._rank = 0
        self._world_size = 1
        self._is_sync_by_method: dict[str, bool] = {}
        self._async_turn = asyncio.Lock()

        self._last_reached_step: float = 0
        """The last sync step that has had its turn, though it may be held."""
        self._last_admitted_step: float = 0
        """The last sync step that was let through."""
        self._skipped_steps: dict[int, int] = {}
        """Sync steps that need not run here, each with the step before it."""
        self._paused_steps: set[int] = set()
        self._withdrawn_steps: set[int] = set()
        self._failed_steps: dict[float, float] = {}
        """Steps that have raised here, each with the number above which calls are held for it."""
        self._refusal_reason = ""
        """Why calls are refused, once the ranks are out of step."""
        self._last_call_before_refusal: float = 0
        """The last call that the program made before it knew that the ranks are out of step."""

        self._running_calls: set[_CountedCall] = set()
        self._collective_counts_by_step: dict[float, CollectiveCounts | None] = {}
        """How many collectives each of the latest steps has begun."""
        self._remembered_steps: deque[float] = deque()

    def list_control_methods(self) -> dict[str, Callable[..., Any]]:
        """Return the methods that the program's `Lockstep` calls, by their exported names."""
        methods = (self.reset, self.report, self.clear, self.refuse, self.pause, self.resume)
        return {f"{METHOD_PREFIX}{method.__name__}": method for method in methods}

    def wrap(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        """Return `method` with this gate before it."""
        if is_generator_function(method):
            return self._wrap_generator(method)
        is_sync = not inspect.iscoroutinefunction(method)
        self._is_sync_by_method[name] = is_sync

        def call_sync(*args: Any, **kwargs: Any) -> Any:
            """Run the method when its turn has come. If it raises, all other calls are held."""
            ticket = Ticket(*kwargs.pop(TICKET_KEYWORD, _NO_TICKET))
            self._wait_for_turn(ticket)
            call = self._begin_counting_collectives(ticket, is_sync=True)
            try:
                result = method(*args, **kwargs)
                self._refuse_collectives_in_rescue(call)
                return result
            except BaseException:
                self._note_step_failure(ticket, holds_above=0)
                raise
            finally:
                self._end_counting_collectives(call)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            """Run the method when its turn has come. If it raises, later calls are held."""
            ticket = Ticket(*kwargs.pop(TICKET_KEYWORD, _NO_TICKET))
            await self._wait_for_turn_async(ticket)
            call = self._begin_counting_collectives(ticket, is_sync=False)
            try:
                result = await method(*args, **kwargs)
                self._refuse_collectives_in_rescue(call)
                return result
            except BaseException:
                # Hold only the calls that come after this one. Earlier async calls may still
                # wait for their arguments, and the other ranks may be waiting for those calls.
                self._note_step_failure(ticket, holds_above=ticket.number)
                raise
            finally:
                self._end_counting_collectives(call)

        if is_sync:
            return functools.update_wrapper(call_sync, method)
        wrapper = functools.update_wrapper(call_async, method)
        change_rpc_options(wrapper, name, on_argument_failure=self._note_missed_async_step)
        return wrapper

    def _wrap_generator(self, method: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a generator method so that its start is held back or refused like any call.

        A stream is not a step itself.
        """

        def iterate_sync(*args: Any, **kwargs: Any) -> Iterator[Any]:
            self._wait_for_turn(_NO_TICKET)
            yield from method(*args, **kwargs)

        async def iterate_async(*args: Any, **kwargs: Any) -> AsyncIterator[Any]:
            await self._wait_for_turn_async(_NO_TICKET)
            async with aclosing(method(*args, **kwargs)) as items:
                async for item in items:
                    yield item

        wrapper = iterate_sync if inspect.isgeneratorfunction(method) else iterate_async
        return functools.update_wrapper(wrapper, method)

    # -- before a call ------------------------------------------------------------------------

    async def _wait_for_turn_async(self, ticket: Ticket) -> None:
        """Delay an async call until the gate admits it. Raise if the call must not run."""
        async with self._async_turn:  # The lock makes calls that were held begin in their order.
            while self._is_held_by_failed_step(ticket):  # noqa: ASYNC110 - another thread ends the hold
                await asyncio.sleep(_POLL_INTERVAL_S)

    def _wait_for_turn(self, ticket: Ticket) -> None:
        """Block a sync call until the gate admits it. Raise if the call must not run."""
        number = ticket.number
        if ticket.is_step:
            self._last_reached_step = max(self._last_reached_step, number)
        while (
            self._is_held_by_failed_step(ticket)
            or number in self._paused_steps
            or self._is_earlier_step_missing(ticket)
        ):
            time.sleep(_POLL_INTERVAL_S)
        if number in self._withdrawn_steps:
            raise WorkerFailureError("the call was cancelled")
        if ticket.is_step:
            self._last_admitted_step = max(self._last_admitted_step, number)
            if self._skipped_steps or self._withdrawn_steps:
                self._forget_steps_before(number)

    def _is_held_by_failed_step(self, ticket: Ticket) -> bool:
        """Return whether a failed step holds this call. Raise if the ranks are out of step."""
        if self._refusal_reason:
            if self._is_rescue(ticket):
                return False
            raise WorkerFailureError(self._refusal_reason)
        if not self._failed_steps:
            return False
        return any(ticket.number > above for above in self._failed_steps.copy().values())

    def _is_rescue(self, call: Ticket | _CountedCall) -> bool:
        """Return whether a call is a rescue: one to this rank alone, after the ranks lost step.

        The program must have known that they were out of step when it made the call.
        """
        is_later = self._last_call_before_refusal < call.number < math.inf
        return bool(self._refusal_reason) and is_later and not call.is_step

    def _is_earlier_step_missing(self, ticket: Ticket) -> bool:
        """Return whether an earlier step never got here, as when its arguments were unreadable."""
        if self._is_rescue(ticket):
            return False
        previous = ticket.previous
        if not isinstance(previous, int):
            previous = previous[self._rank]
        while previous in self._skipped_steps:
            previous = self._skipped_steps[previous]
        return previous > self._last_admitted_step and self._has_process_group()

    def _forget_steps_before(self, number: float) -> None:
        for old_number in [*self._skipped_steps, *self._withdrawn_steps]:
            if old_number < number:
                self._skipped_steps.pop(old_number, None)
                self._withdrawn_steps.discard(old_number)

    def _has_process_group(self) -> bool:
        return self._count_collectives(self._world_size) is not None

    def _begin_counting_collectives(self, ticket: Ticket, is_sync: bool) -> _CountedCall | None:
        """Record the start of a call. Without a process group there is nothing to record."""
        counts = self._count_collectives(self._world_size)
        if counts is None:
            return None
        call = _CountedCall(ticket.number, ticket.is_step, is_sync, counts)
        self._running_calls.add(call)
        if (
            ticket.number in self._collective_counts_by_step
        ):  # `report` has told the program that this step never ran.
            self._running_calls.discard(call)
            raise WorkerFailureError("the call was given up")
        if len(self._running_calls) > 1:
            for other in self._running_calls.copy():
                if not other.is_sync:
                    other.counts_before = None
        return call

    # -- after a call -------------------------------------------------------------------------

    def _refuse_collectives_in_rescue(self, call: _CountedCall | None) -> None:
        """Raise if a call to this rank alone has begun a collective while the ranks are out of
        step.

        That collective may have been paired with one of another step.
        """
        if call is None or not self._is_rescue(call):
            return
        counts = self._count_collectives_since(call.counts_before) or {}
        if any(counts.values()):
            raise WorkerFailureError(f"the call has used a collective, but {self._refusal_reason}")

    def _note_step_failure(self, ticket: Ticket, holds_above: float) -> None:
        """Record that a step has failed here, so that calls numbered above `holds_above` wait."""
        is_awaited_step = ticket.is_step and ticket.number not in self._withdrawn_steps
        if is_awaited_step and self._has_process_group():
            self._failed_steps[ticket.number] = holds_above

    def _note_missed_async_step(self, kwargs: dict[str, Any]) -> None:
        """Hold later calls, since a future among the arguments of an async call has failed.

        A sync step needs no such notice, because the ticket of the next one names it.
        """
        ticket = Ticket(*kwargs.get(TICKET_KEYWORD, _NO_TICKET))
        self._note_step_failure(ticket, holds_above=ticket.number)

    def _end_counting_collectives(self, call: _CountedCall | None) -> None:
        """Record the end of a call, and remember how many collectives a step has begun."""
        if call is None:
            return
        if call.is_step:
            self._collective_counts_by_step[call.number] = self._count_collectives_since(
                call.counts_before
            )
            self._remembered_steps.append(call.number)
            while len(self._remembered_steps) > _MAX_REMEMBERED_STEPS:
                self._collective_counts_by_step.pop(self._remembered_steps.popleft(), None)
        self._running_calls.discard(call)

    def _count_collectives_since(self, before: CollectiveCounts | None) -> CollectiveCounts | None:
        """Return how many collectives have begun since the counts `before` were taken."""
        now = self._count_collectives(self._world_size)
        if before is None or now is None:
            return None
        return {name: count - before.get(name, 0) for name, count in now.items()}

    # -- the control methods ------------------------------------------------------------------

    async def reset(self, rank: int, world_size: int, last_step: int) -> dict[str, bool]:
        """Begin with the step after `last_step`. Return for each method whether it is sync."""
        self._rank = rank
        self._world_size = world_size
        self._last_reached_step = last_step
        self._last_admitted_step = last_step
        return self._is_sync_by_method

    async def report(self, number: int, has_failed: bool) -> object:
        """Return the `StepReport` of a step, or None if this worker has no process group.

        A step that `has_failed` for this rank, for example by a deadline, can no longer begin.
        """
        current_counts = self._count_collectives(self._world_size)
        if current_counts is None:
            return None
        zero_counts = dict.fromkeys(current_counts, 0)
        if (
            has_failed
            and self._collective_counts_by_step.setdefault(number, zero_counts) is zero_counts
        ):
            self._remembered_steps.append(number)

        for call in self._running_calls.copy():
            if call.number == number:
                counts = self._count_collectives_since(call.counts_before)
                # Use the counts only if the call is still running. If it has ended just now, they
                # may include the collectives of the next call.
                if call in self._running_calls:
                    return encode(StepReport(is_running=True, collectives=counts or {}))
        counts = self._collective_counts_by_step.get(number, zero_counts)
        return encode(StepReport(is_running=False, collectives=counts or {}))

    async def clear(self, number: int, previous: int | None) -> None:
        """Release the calls that wait behind a step that has failed or was withdrawn.

        `previous` is the sync step before it, or None if the step is async.
        """
        self._failed_steps.pop(number, None)
        if previous is not None:
            self._skipped_steps[number] = previous

    async def refuse(self, reason: str, last_call: int) -> None:
        """Refuse all further calls, since the ranks are out of step.

        Calls to this rank alone that are made after `last_call` still run.
        """
        self._last_call_before_refusal = last_call
        self._refusal_reason = reason

    async def pause(self, number: int) -> object:
        """Hold back a cancelled call of a sync method until `resume`, and return a `PauseAnswer`.

        The program first asks all ranks, since the call must run on all of them or on none. Without
        a process group the other ranks do not matter, and the call is withdrawn at once.
        """
        has_process_group = self._has_process_group()
        if has_process_group:
            self._paused_steps.add(number)
        else:
            self._withdrawn_steps.add(number)
        return encode(PauseAnswer(has_process_group, has_begun=number <= self._last_reached_step))

    async def resume(self, number: int, is_withdrawn: bool) -> None:
        """End the pause of a step. It then runs, unless it is withdrawn."""
        if is_withdrawn:
            self._withdrawn_steps.add(number)
        self._paused_steps.discard(number)
