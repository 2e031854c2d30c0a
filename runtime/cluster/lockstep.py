"""Keeps the ranks of a process group in step, from the program that calls them.

A *step* is one call to several ranks. Their collectives are paired by their order alone, so:

- A step that is cancelled is withdrawn from all ranks, or runs in all.
- A rank in which a step has failed holds its later calls (`guard`) until the ranks are compared.
  If another one has begun a collective that the failed one has not, the group is out of step, and
  refuses calls until it is restarted. If all finish the step without that, the group goes on.

All of it runs on the runtime's loop, so it needs nobody to look at the call's futures.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from runtime.base import futures as waiting
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import CallOptions, OutgoingCall
from runtime.cluster.collectives import Counts
from runtime.cluster.step_gate import METHOD_PREFIX, Ticket
from runtime.errors import RuntimeFault, Timeout, WorkerFailureError
from runtime.job import format_actor_name
from runtime.wire.codec import encode_arguments

log = logging.getLogger(__name__)

AFTER_ERROR_S = 5.0
"""How long the other ranks get to finish a step that has failed in one."""

_FIRST_PAUSE_S = 0.005
_LONGEST_PAUSE_S = 0.25
# With `within`, these questions overtake calls that wait for room.
_AT_ONCE = CallOptions(parent="a step")
_BRIEFLY = CallOptions(timeout=2.0, parent="a step")


class GroupStep:
    """One call to `ranks`. `previous` has the last plain step of each, and is None if it is async."""

    def __init__(
        self, number: int, method: str, ranks: Sequence[int], previous: Mapping[int, int] | None
    ) -> None:
        self.number = number
        self.method = method
        self.ranks = ranks
        self.previous = previous
        self.open = set(ranks)
        """The ranks whose answer is still to come."""
        self.failed: dict[int, str] = {}
        """By rank, what has happened to it."""
        self.pauses: dict[int, tuple[asyncio.Future[Any], Sequence[OutgoingCall]]] = {}
        """By rank whose future is cancelled: the question whether it has begun, and its calls."""
        self.unfinished: list[int] = []
        """The ranks for which a failed rank holds its later calls."""
        self.has_process_group = False
        self.has_news = False
        self.is_rescue = False
        """Whether it goes to one rank, and was made when the ranks were known to be out of step."""


class Lockstep:
    """The steps of one role. `open_calls` has the unanswered futures of each of its ranks."""

    def __init__(
        self, role: str, endpoint: Endpoint, open_calls: Sequence[Collection[Future[Any]]]
    ) -> None:
        self._role = role
        self._endpoint = endpoint
        self._open_calls = open_calls
        self._numbers = itertools.count(1)
        self._last_plain = [0] * len(open_calls)
        self._is_plain: dict[str, bool] = {}
        self._watches: dict[GroupStep, asyncio.Task[None]] = {}
        self.fault = ""
        """Why the ranks are out of step, if they are."""

    # -- on the program's threads -------------------------------------------------------------

    def open(self, ranks: Sequence[int]) -> None:
        """Begin afresh, after these ranks have been constructed."""
        waiting.run(self._open(ranks), self._endpoint.mailbox.loop)

    def is_guarded(self, method: str) -> bool:
        """Tell whether `method` is one of the user's, and no generator."""
        return method in self._is_plain

    def begin(self, method: str, ranks: Sequence[int]) -> GroupStep | None:
        """Return the record of a call that is about to be sent. None if no guard awaits it."""
        is_plain = self._is_plain.get(method)
        if is_plain is None:
            return None
        previous = {rank: self._last_plain[rank] for rank in ranks} if is_plain else None
        is_rescue = len(ranks) == 1 and bool(self.fault)
        step = GroupStep(next(self._numbers), method, ranks, previous)
        step.is_rescue = is_rescue
        return step

    def write_ticket(self, step: GroupStep) -> list[Any]:
        """Return the step's `Ticket` as it travels."""
        previous: int | list[int] = 0
        if step.previous:
            numbers = set(step.previous.values())
            if len(numbers) == 1:
                previous = numbers.pop()
            else:
                previous = [step.previous.get(rank, 0) for rank in range(len(self._last_plain))]
        return list(Ticket(step.number, len(step.ranks) > 1, previous))

    def note_sent(self, step: GroupStep) -> None:
        """Make later calls name this step. Only now, or they could wait for one that never left."""
        if step.previous and len(step.ranks) > 1:
            for rank in step.ranks:
                self._last_plain[rank] = step.number

    def decide_now(self) -> None:
        """Give the ranks a few seconds to finish failed steps. After that they count as stuck."""
        waiting.run(self._decide_now(), self._endpoint.mailbox.loop)

    def build_refusal(self) -> WorkerFailureError:
        """Return the error of a call to ranks that are out of step."""
        return WorkerFailureError(
            f"{self._role} cannot be called, since {self.fault}: restart_failed_workers() first"
        )

    # -- on the loop --------------------------------------------------------------------------

    def note_answer(self, step: GroupStep, rank: int, failure: str | None) -> None:
        """Note that `rank` has answered, and what has failed there."""
        step.open.discard(rank)
        if failure is not None and len(step.ranks) > 1:
            step.failed[rank] = failure
            self._watch(step)

    def cancel(self, step: GroupStep, rank: int, calls: Sequence[OutgoingCall]) -> None:
        """Withdraw the step's `calls` to `rank`, as far as the other ranks allow."""
        if rank not in step.open:
            return
        if step.previous is None or len(step.ranks) == 1 or self.fault:
            # An async method is cancelled where it stands, which counts as a failure.
            self._endpoint.caller.abandon_all(calls)
            self.note_answer(step, rank, "the call was cancelled")
        elif rank not in step.pauses:
            # It is asked now, so that the pause arrives before any later call of the program.
            step.pauses[rank] = self._ask(rank, "pause", step.number), calls
            self._watch(step)

    async def _open(self, ranks: Sequence[int]) -> None:
        for watch in self._watches.values():
            watch.cancel()
        last_step = next(self._numbers)
        workers = len(self._last_plain)
        questions = [self._ask(rank, "open", rank, workers, last_step) for rank in ranks]
        for answer in await asyncio.gather(*questions):
            if not isinstance(answer, Exception):  # The first call tells of a worker that has died.
                self._is_plain.update(answer)
        self.fault = ""

    async def _decide_now(self) -> None:
        if self._watches:
            await asyncio.wait(self._watches.values(), timeout=AFTER_ERROR_S)
        for step in list(self._watches):
            if step.unfinished and step.has_process_group:
                self._break(step, f"rank {step.unfinished} has not finished")

    def _watch(self, step: GroupStep) -> None:
        step.has_news = True
        if step not in self._watches and not self.fault and self._endpoint.running:
            watch = self._endpoint.spawn(self._look_after(step), f"step of {self._role}")
            watch.add_done_callback(lambda _: self._forget_watch(step))
            self._watches[step] = watch

    def _forget_watch(self, step: GroupStep) -> None:
        watch = self._watches.pop(step)
        if step.has_news and not watch.cancelled():  # It has come as the task ended.
            self._watch(step)

    async def _look_after(self, step: GroupStep) -> None:
        """Settle what was cancelled of `step`, and compare its ranks until they can go on."""
        late_at = time.monotonic() + AFTER_ERROR_S
        has_warned = False
        pause_s = _FIRST_PAUSE_S
        while not self.fault:
            step.has_news = False
            if step.pauses:
                await self._withdraw_from_all_or_none(step)
            if not step.failed:
                return
            await self._compare_ranks(step, is_late=time.monotonic() > late_at)
            if not step.unfinished:
                return
            if step.has_process_group and time.monotonic() > late_at and not has_warned:
                has_warned = self._warn_of_held_calls(step)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    async def _withdraw_from_all_or_none(self, step: GroupStep) -> None:
        pauses = step.pauses
        step.pauses = {}
        answers = await asyncio.gather(*(question for question, _ in pauses.values()))
        heard = [answer for answer in answers if not isinstance(answer, Exception)]
        has_process_group = any(is_member for is_member, _ in heard)
        has_begun = any(has_begun for _, has_begun in heard)
        is_wanted_elsewhere = len(pauses) < len(step.ranks)
        must_run = has_process_group and (has_begun or is_wanted_elsewhere)
        for rank, (_, calls) in pauses.items():
            if has_process_group:
                self._ask(rank, "resume", step.number, not must_run)
            if not must_run:
                self._endpoint.caller.abandon_all(calls)
                step.open.discard(rank)
                step.failed[rank] = "the call was cancelled"

    async def _compare_ranks(self, step: GroupStep, is_late: bool) -> None:
        """Clear the step, or declare the ranks out of step, or note which are `unfinished`."""
        # Read before the reports are made, which are then final for the other ranks.
        unfinished = set(step.open)
        failed = set(step.failed)
        questions = [
            self._ask(rank, "report", step.number, rank in failed, how=_BRIEFLY)
            for rank in step.ranks
        ]
        answers = await asyncio.gather(*questions)

        counts: dict[int, Counts] = {}
        silent = set()
        has_lost_rank = False
        for rank, answer in zip(step.ranks, answers, strict=True):
            if isinstance(answer, Timeout):
                silent.add(rank)
            elif isinstance(answer, Exception):
                has_lost_rank = True
                unfinished.discard(rank)
            elif answer is not None:
                is_running, counts[rank] = answer
                if is_running:
                    unfinished.add(rank)
        unfinished |= silent

        ahead = find_ranks_ahead(counts, failed - unfinished)
        step.has_process_group |= bool(counts)
        may_hold_calls = not failed.isdisjoint(counts.keys() | silent)
        step.unfinished = sorted(unfinished) if may_hold_calls else []
        if ahead:
            self._break(step, f"rank {ahead} has begun a collective without it")
        elif step.unfinished and counts and has_lost_rank and is_late:
            self._break(step, f"rank {step.unfinished} has not finished")
        elif not step.unfinished:
            for rank in failed:
                previous = step.previous[rank] if step.previous else None
                self._ask(rank, "clear", step.number, previous)

    def _break(self, step: GroupStep, consequence: str) -> None:
        """Refuse all calls until a restart, those that have been sent too."""
        if self.fault:
            return
        rank, failure = next(iter(step.failed.items()))
        last_call = next(self._numbers)
        self.fault = (
            f"its ranks are out of step: {step.method}() has failed in rank {rank} ({failure}), "
            f"and {consequence}"
        )
        for rank, futures in enumerate(self._open_calls):
            self._ask(rank, "refuse", str(self.build_refusal()), last_call)
            for future in list(futures):
                future._abort(self.build_refusal())

    def _warn_of_held_calls(self, step: GroupStep) -> bool:
        """Warn if calls wait in a rank that has failed. Return whether any do."""
        holding = [rank for rank in step.failed if self._open_calls[rank]]
        if holding:
            log.warning(
                "%s() of %s has failed in rank %s, whose later calls wait until rank %s has "
                "finished it. If that rank is stuck, call restart_failed_workers()",
                step.method,
                self._role,
                holding,
                step.unfinished,
            )
        return bool(holding)

    def _ask(
        self, rank: int, what: str, *args: Any, how: CallOptions = _AT_ONCE
    ) -> asyncio.Future[Any]:
        """Call a method of that rank's guard now. The future's result is its answer or its error."""
        answer: asyncio.Future[Any] = self._endpoint.mailbox.loop.create_future()

        def tell(_: object, value: Any, error: Exception | None) -> None:
            if not answer.done():
                answer.set_result(value if error is None else error)

        name = format_actor_name(self._role, rank)
        try:
            parcel = encode_arguments(args)
            self._endpoint.caller.call(name, METHOD_PREFIX + what, parcel, tell, how)
        except RuntimeFault as error:  # The group or the job has ended.
            tell(None, None, error)
        return answer


def find_ranks_ahead(counts: Mapping[int, Counts], failed: Collection[int]) -> list[int]:
    """Return the ranks that have begun more collectives than a failed rank of the same group."""
    fewest: Counts = {}
    for rank in failed:
        for name, count in counts.get(rank, {}).items():
            fewest[name] = min(count, fewest.get(name, count))
    return [
        rank
        for rank, own in counts.items()
        if any(count > fewest.get(name, count) for name, count in own.items())
    ]
