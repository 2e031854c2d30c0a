"""Keep the ranks of a process group in step, from the program that calls them.

A *step* is one call to several ranks. Their collectives are paired by their order alone, so:

- A step that is cancelled is withdrawn from all ranks, or runs in all.
- A rank in which a step has failed holds its later calls (`step_gate.py`) until the ranks have been
  compared. If another rank has begun a collective that the failed one has not, the group is out of
  step, and refuses calls until it is restarted. If all finish the step without that, it goes on.

These decisions are made on the peer loop, so they need nobody to look at the call's futures.

Waiting for each call before sending the next would be simpler, but would serialize `async def`
methods. The count of collectives is torch's private sequence number. Without it, only a rank that
does not finish is noticed.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import Collection, Coroutine, Mapping, Sequence
from typing import Any, NamedTuple

from runtime.base.messages import decode
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.loops import peer_loop
from runtime.calls.outgoing import DEFAULT_OPTIONS, CallOptions, OutgoingCall
from runtime.cluster.collectives import CollectiveCounts
from runtime.cluster.messages import PauseAnswer, StepReport
from runtime.cluster.step_gate import METHOD_PREFIX, Ticket
from runtime.errors import RuntimeFault, Timeout, WorkerFailureError
from runtime.job import format_actor_name
from runtime.wire.codec import encode_arguments

log = logging.getLogger(__name__)

AFTER_ERROR_S = 5.0
"""How long the other ranks get to finish a step that has failed in one."""

_FIRST_POLL_INTERVAL_S = 0.005
_MAX_POLL_INTERVAL_S = 0.25
_CANCELLED_TEXT = "the call was cancelled"
_STEP_REPORT_CALL_OPTIONS = CallOptions(timeout=2.0)


class _PauseRequest(NamedTuple):
    """The request to one rank not to begin a step that was cancelled."""

    answer: asyncio.Future[Any]
    calls: Sequence[OutgoingCall]
    """The step's calls to that rank."""


class GroupStep:
    """The program's record of one call to some ranks of a group."""

    def __init__(
        self, number: int, method: str, ranks: Sequence[int], previous: Mapping[int, int] | None
    ) -> None:
        self.number = number
        self.method = method
        self.ranks = ranks
        self.previous = previous
        """The last sync step of each rank, or None if this step is async."""
        self.unanswered_ranks = set(ranks)
        self.failures: dict[int, str] = {}
        """The cause for each rank in which the step has failed."""
        self.pauses: dict[int, _PauseRequest] = {}
        """The ranks whose call was cancelled and is held back, until all run it or none does."""
        self.unfinished_ranks: list[int] = []
        """The ranks for which a failed rank holds its later calls."""
        self.has_process_group = False
        self.has_changed = False
        """Whether a failure or a cancellation has come since its monitor last looked."""
        self.is_rescue = False
        """Whether it goes to one rank, and was made when the ranks were known to be out of step."""


class Lockstep:
    """Keeps the ranks of a group running the same calls (steps) in the same order.

    It numbers the steps, and decides what follows when one fails or is cancelled.
    """

    def __init__(
        self, role: str, endpoint: Endpoint, open_calls: Sequence[Collection[Future[Any]]]
    ) -> None:
        """Begin without steps. `open_calls` has the unanswered futures of each rank."""
        self._role = role
        self._endpoint = endpoint
        self._open_calls = open_calls
        self._world_size = len(open_calls)
        self._step_numbers = itertools.count(1)
        self._last_sync_step = [0] * self._world_size
        """For each rank, the number of the last sync step that was sent to it."""
        self._is_sync_by_method: dict[str, bool] = {}
        self._step_monitor_tasks: dict[GroupStep, asyncio.Task[None]] = {}
        self.fault = ""
        """Why the ranks are out of step, if they are."""

    # -- on the program's threads -------------------------------------------------------------

    def reset(self, ranks: Sequence[int]) -> None:
        """Restart the tracking of steps, after these ranks have been newly constructed."""
        self._run_on_loop(self._reset_gates(ranks))

    def is_gated(self, method: str) -> bool:
        """Return whether calls of `method` are kept in step: true for the user's non-generators."""
        return method in self._is_sync_by_method

    def begin_step(self, method: str, ranks: Sequence[int]) -> GroupStep | None:
        """Return the step for a call about to be sent, or None if it is not kept in step."""
        is_sync = self._is_sync_by_method.get(method)
        if is_sync is None:
            return None
        previous = None
        if is_sync:
            previous = {rank: self._last_sync_step[rank] for rank in ranks}
        is_rescue = len(ranks) == 1 and bool(self.fault)
        step = GroupStep(next(self._step_numbers), method, ranks, previous)
        step.is_rescue = is_rescue
        return step

    def encode_ticket(self, step: GroupStep) -> list[Any]:
        """Return the step's `Ticket` as a list, which is the cheapest form to send."""
        previous: int | list[int] = 0
        if step.previous:
            distinct_numbers = set(step.previous.values())
            if len(distinct_numbers) == 1:
                previous = distinct_numbers.pop()
            else:
                previous = [step.previous.get(rank, 0) for rank in range(self._world_size)]
        return list(Ticket(step.number, len(step.ranks) > 1, previous))

    def note_sent(self, step: GroupStep) -> None:
        """Record that a step has been sent, so that later calls wait for it.

        Recording this earlier could make them wait for a step that is never sent.
        """
        if step.previous and len(step.ranks) > 1:
            for rank in step.ranks:
                self._last_sync_step[rank] = step.number

    def decide_now(self) -> None:
        """Give the ranks a few seconds to finish failed steps. After that they count as stuck."""
        self._run_on_loop(self._settle_failed_steps())

    def build_refusal(self) -> WorkerFailureError:
        """Build the error of a call to ranks that are out of step."""
        return WorkerFailureError(
            f"{self._role} cannot be called, since {self.fault}: restart_failed_workers() first"
        )

    def _run_on_loop(self, work: Coroutine[Any, Any, None]) -> None:
        loop = self._endpoint.mailbox.loop
        peer_loop.run_blocking(work, loop, "starting a group's workers", "`asyncio.to_thread`")

    # -- on the peer loop ---------------------------------------------------------------------

    def note_answer(self, step: GroupStep, rank: int, failure: str | None) -> None:
        """Note that `rank` has answered. `failure` is the cause if the step has failed there."""
        step.unanswered_ranks.discard(rank)
        if failure is not None and len(step.ranks) > 1:
            step.failures[rank] = failure
            self._ensure_step_monitor(step)

    def cancel(self, step: GroupStep, rank: int, calls: Sequence[OutgoingCall]) -> None:
        """Withdraw the step's `calls` to `rank`, as far as the other ranks allow."""
        if rank not in step.unanswered_ranks:
            return
        if step.previous is None or len(step.ranks) == 1 or self.fault:
            # Cancel the calls at once if the step is async or has only one rank, or if the ranks
            # are out of step already. Count that as a failure of the step, since an async method is
            # cancelled wherever it has got to.
            self._endpoint.caller.abandon_all(calls)
            self.note_answer(step, rank, _CANCELLED_TEXT)
        elif rank not in step.pauses:
            # Send the pause now, and not from the step's monitor, so that it arrives before any
            # later call of the program.
            step.pauses[rank] = _PauseRequest(self._call_gate(rank, "pause", step.number), calls)
            self._ensure_step_monitor(step)

    async def _reset_gates(self, ranks: Sequence[int]) -> None:
        """Tell the new workers' gates where the numbering stands, and learn their methods."""
        for monitor in self._step_monitor_tasks.values():
            monitor.cancel()
        last_step = next(self._step_numbers)
        requests = [
            self._call_gate(rank, "reset", rank, self._world_size, last_step) for rank in ranks
        ]
        for answer in await asyncio.gather(*requests):
            # Ignore a worker that has died. The program's first call to it will report that.
            if not isinstance(answer, Exception):
                self._is_sync_by_method.update(answer)
        self.fault = ""

    async def _settle_failed_steps(self) -> None:
        if self._step_monitor_tasks:
            await asyncio.wait(self._step_monitor_tasks.values(), timeout=AFTER_ERROR_S)
        for step in list(self._step_monitor_tasks):
            if step.unfinished_ranks and step.has_process_group:
                self._declare_out_of_step(step, f"rank {step.unfinished_ranks} has not finished")

    def _ensure_step_monitor(self, step: GroupStep) -> None:
        """Start the task that monitors a failed or cancelled step, unless it runs already."""
        step.has_changed = True
        if step not in self._step_monitor_tasks and not self.fault and self._endpoint.running:
            monitor = self._endpoint.spawn(self._monitor_step(step), f"step of {self._role}")
            monitor.add_done_callback(lambda _: self._forget_monitor(step))
            self._step_monitor_tasks[step] = monitor

    def _forget_monitor(self, step: GroupStep) -> None:
        monitor = self._step_monitor_tasks.pop(step)
        # Start a new monitor if the step has changed just as the old one was ending.
        if step.has_changed and not monitor.cancelled():
            self._ensure_step_monitor(step)

    async def _monitor_step(self, step: GroupStep) -> None:
        """Resolve the cancelled calls of `step`, and poll its ranks until they can go on."""
        late_at = time.monotonic() + AFTER_ERROR_S
        has_warned = False
        poll_s = _FIRST_POLL_INTERVAL_S
        while not self.fault:
            step.has_changed = False
            if step.pauses:
                await self._withdraw_step_from_all_ranks_or_none(step)
            if not step.failures:
                return
            await self._compare_step_reports(step, is_late=time.monotonic() > late_at)
            if not step.unfinished_ranks:
                return
            if step.has_process_group and time.monotonic() > late_at and not has_warned:
                has_warned = self._warn_of_held_calls(step)
            await asyncio.sleep(poll_s)
            poll_s = min(2 * poll_s, _MAX_POLL_INTERVAL_S)

    async def _withdraw_step_from_all_ranks_or_none(self, step: GroupStep) -> None:
        """Withdraw a paused step, unless a rank of its process group is going to run it anyway."""
        pauses = step.pauses
        step.pauses = {}
        outcomes = await asyncio.gather(*(pause.answer for pause in pauses.values()))
        answers = [
            decode(outcome, PauseAnswer)
            for outcome in outcomes
            if not isinstance(outcome, Exception)
        ]
        has_process_group = any(answer.has_process_group for answer in answers)
        has_begun = any(answer.has_begun for answer in answers)
        is_needed_by_other_ranks = len(pauses) < len(step.ranks)
        must_run = has_process_group and (has_begun or is_needed_by_other_ranks)

        for rank, pause in pauses.items():
            if has_process_group:
                self._call_gate(rank, "resume", step.number, not must_run)
            if not must_run:
                self._endpoint.caller.abandon_all(pause.calls)
                step.unanswered_ranks.discard(rank)
                step.failures[rank] = _CANCELLED_TEXT

    async def _compare_step_reports(self, step: GroupStep, is_late: bool) -> None:
        """Query the ranks of a failed step, and decide from their reports whether they can go on.

        This clears the step, or declares the ranks out of step, or notes which are unfinished.
        """
        # Take these snapshots before asking for the reports. Any rank that is not in `unfinished`
        # has then answered already, so its report is final. The exception is a call that was
        # cancelled or has timed out, for which the report tells whether it still runs.
        unfinished = set(step.unanswered_ranks)
        failed = set(step.failures)
        queries = [
            self._call_gate(
                rank, "report", step.number, rank in failed, options=_STEP_REPORT_CALL_OPTIONS
            )
            for rank in step.ranks
        ]
        answers = await asyncio.gather(*queries)

        counts: dict[int, CollectiveCounts] = {}
        silent = set()
        has_dead_rank = False
        for rank, answer in zip(step.ranks, answers, strict=True):
            if isinstance(answer, Timeout):
                silent.add(rank)
            elif isinstance(answer, Exception):
                has_dead_rank = True
                unfinished.discard(rank)
            elif answer is not None:  # None comes from a rank without a process group.
                report = decode(answer, StepReport)
                counts[rank] = report.collectives
                if report.is_running:
                    unfinished.add(rank)
        unfinished |= silent

        # The unfinished ranks matter only if a failed rank is holding back its later calls. It does
        # so only if it has a process group, and a rank that has not reported may have one.
        may_hold_calls = not failed.isdisjoint(counts.keys() | silent)
        step.unfinished_ranks = sorted(unfinished) if may_hold_calls else []
        step.has_process_group |= bool(counts)

        ahead = find_ranks_ahead(counts, failed - unfinished)
        if ahead:
            self._declare_out_of_step(step, f"rank {ahead} has begun a collective without it")
        elif step.unfinished_ranks and counts and has_dead_rank and is_late:
            self._declare_out_of_step(step, f"rank {step.unfinished_ranks} has not finished")
        elif not step.unfinished_ranks:
            for rank in failed:
                previous = step.previous[rank] if step.previous else None
                self._call_gate(rank, "clear", step.number, previous)

    def _declare_out_of_step(self, step: GroupStep, consequence: str) -> None:
        """Refuse all calls until a restart, also those that have been sent already."""
        if self.fault:
            return
        failed_rank, failure = next(iter(step.failures.items()))
        last_call = next(self._step_numbers)
        self.fault = (
            f"its ranks are out of step: {step.method}() has failed in rank {failed_rank} "
            f"({failure}), and {consequence}"
        )
        for rank, futures in enumerate(self._open_calls):
            self._call_gate(rank, "refuse", str(self.build_refusal()), last_call)
            for future in list(futures):
                future._abort(self.build_refusal())

    def _warn_of_held_calls(self, step: GroupStep) -> bool:
        """Warn if calls are held back in a rank whose step has failed. Return whether any are."""
        holding_ranks = [rank for rank in step.failures if self._open_calls[rank]]
        if holding_ranks:
            log.warning(
                "%s() of %s has failed in rank %s, whose later calls wait until rank %s has "
                "finished it. If that rank is stuck, call restart_failed_workers()",
                step.method,
                self._role,
                holding_ranks,
                step.unfinished_ranks,
            )
        return bool(holding_ranks)

    def _call_gate(
        self, rank: int, method: str, *args: Any, options: CallOptions = DEFAULT_OPTIONS
    ) -> asyncio.Future[Any]:
        """Call a control method of a rank's `StepGate` now. An error, too, becomes the result."""
        outcome: asyncio.Future[Any] = self._endpoint.mailbox.loop.create_future()

        def on_answer(_: object, value: Any, error: Exception | None) -> None:
            if not outcome.done():
                outcome.set_result(value if error is None else error)

        name = format_actor_name(self._role, rank)
        try:
            payload = encode_arguments(args)
            self._endpoint.caller.call(name, METHOD_PREFIX + method, payload, on_answer, options)
        except RuntimeFault as error:  # The group or the job has ended.
            on_answer(None, None, error)
        return outcome


def find_ranks_ahead(counts: Mapping[int, CollectiveCounts], failed: Collection[int]) -> list[int]:
    """Return the ranks that have begun more collectives than a failed rank of the same group."""
    fewest: CollectiveCounts = {}
    for rank in failed:
        for group, count in counts.get(rank, {}).items():
            fewest[group] = min(count, fewest.get(group, count))

    ahead = []
    for rank, rank_counts in counts.items():
        if any(count > fewest.get(group, count) for group, count in rank_counts.items()):
            ahead.append(rank)
    return ahead
