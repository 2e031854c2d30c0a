"""Send calls to the ranks of a group, and turn their answers into results or errors.

Arguments that several ranks share are serialized once. Each call carries the ticket of its step,
with which `lockstep.py` keeps the ranks of a process group together.

A rank's error is the same as in a `RoleGroup`. `_fail_call` wraps it in a `WorkerFailureError` only
for the methods of `WorkerGroup` itself.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from runtime.agent import peer_messages
from runtime.base.concurrency import futures
from runtime.base.messages import decode_answer, encode
from runtime.calls import context, submit
from runtime.calls.calling.awaited import list_awaited_calls
from runtime.calls.calling.failing import FailingMembers
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.future import Future
from runtime.calls.group_calls.gather import is_callee_lost
from runtime.calls.outgoing import DEFAULT_OPTIONS, CallOptions, OutgoingCall
from runtime.cluster.call_errors import build_group_error, describe_error
from runtime.cluster.lockstep import GroupStep, Lockstep
from runtime.cluster.multi_future import signal_all_done_or_failed
from runtime.cluster.step_gate import TICKET_KEYWORD
from runtime.errors import Failure
from runtime.job import format_actor_name

_STDERR_TAIL_TIMEOUT_S = 0.3
"""How long an agent has to give the last lines of a worker that has died."""


class CallPart(NamedTuple):
    """One set of arguments of a call to a group, and the ranks that get it."""

    ranks: Sequence[int]
    args: Sequence[Any]
    kwargs: Mapping[str, Any]


class _RankCall(NamedTuple):
    """The call to one rank."""

    rank: int
    step: GroupStep | None
    """The step that it belongs to. The runtime's own methods have none."""
    future: Future[Any]
    outgoing: list[OutgoingCall]


class GroupCaller:
    """Calls the ranks of one role, and knows which calls are still unanswered."""

    def __init__(self, role: str, agents: Sequence[PeerAddress]) -> None:
        """Prepare calls to `role`. `agents` has the agent of each rank."""
        self._role = role
        self._agents = agents
        self._endpoint = context.get_current().endpoint
        self._actor_names = [format_actor_name(role, rank) for rank in range(len(agents))]
        self.open_calls: list[dict[Future[Any], float]] = [{} for _ in agents]
        """For each rank, the futures of its unanswered calls and when each was sent."""
        self.dead_ranks: set[int] = set()
        """The ranks that a call has found dead."""
        self.lockstep = Lockstep(role, self._endpoint, self.open_calls)
        self._failing_members = FailingMembers()
        self._clock = self._endpoint.mailbox.loop.time

    def find_paused_ranks(self, method: str) -> set[int]:
        """Return the ranks that are to be avoided for now, since they keep failing `method`."""
        now = self._clock()
        return {
            rank
            for rank, name in enumerate(self._actor_names)
            if self._failing_members.is_paused(name, method, now)
        }

    def find_restarting_ranks(self) -> set[int]:
        """Return the ranks that are not ready after a death, as one that has lost a broadcast."""
        is_restarting = self._endpoint.balancer.is_restarting
        return {rank for rank, name in enumerate(self._actor_names) if is_restarting(name)}

    def needs_trial(self, ranks: list[int], method: str) -> bool:
        """Return whether one of `ranks` is to get only one call of `method` until it succeeds."""
        names = [self._actor_names[rank] for rank in ranks]
        return any(self._failing_members.needs_trial(name, method) for name in names)

    def send(
        self,
        method: str,
        parts: Sequence[CallPart],
        options: CallOptions = DEFAULT_OPTIONS,
        *,
        wraps_errors: bool = True,
    ) -> list[tuple[int, Future[Any]]]:
        """Call the ranks of `parts`, and return the rank and the future of each call.

        Nothing is sent unless all parts can be serialized. With `wraps_errors`, a future fails with
        a `WorkerFailureError`, and otherwise with the rank's own error.
        """
        steps = self._divide_into_steps(method, parts)
        tickets = {step: self.lockstep.encode_ticket(step) for step in set(steps) if step}
        calls = []
        for part, step in zip(parts, steps, strict=True):
            args = tuple(part.args)
            kwargs = dict(part.kwargs)
            if step is not None:
                kwargs[TICKET_KEYWORD] = tickets[step]
            names = [self._actor_names[rank] for rank in part.ranks]
            prepared = submit.prepare_call(self._endpoint, names, method, args, kwargs, options)
            for rank in part.ranks:
                calls.append((self._create_rank_call(method, rank, step), prepared))

        sent = [(call.rank, call.future) for call, _ in calls]
        try:
            now = time.monotonic()
            for rank, future in sent:
                self.open_calls[rank][future] = now
            self._endpoint.mailbox.run(self._start_calls, calls, wraps_errors)
        except BaseException:
            # The caller never gets the futures, as after a KeyboardInterrupt. Cancel them, since
            # the calls may have been sent.
            futures.cancel_all([future for _, future in sent])
            raise
        for step in tickets:
            self.lockstep.note_sent(step)
        return sent

    def create_joint_future(self, method: str, rank_futures: list[Future[Any]]) -> Future[Any]:
        """Create a future that stands for `rank_futures`. Cancelling it cancels them."""
        endpoint = self._endpoint
        describe = partial(submit.describe_wait, endpoint.caller, method, f"role {self._role}", ())
        list_awaited = partial(futures.list_awaited, rank_futures)
        joint: Future[Any] = Future(endpoint.mailbox, (), describe, lambda _: None, list_awaited)
        joint._parts = rank_futures

        # Cancel the ranks' calls in a done callback. That has run by the time `joint.cancel()`
        # returns, so no later call can overtake the cancellation.
        def pass_on_cancellation(done: Future[Any]) -> None:
            if done.cancelled():
                futures.cancel_all(rank_futures)

        joint.add_done_callback(pass_on_cancellation)
        return joint

    def combine(self, method: str, tied_futures: list[Future[Any]]) -> Future[Any]:
        """Return one future for tied workers: the first's result once all have answered.

        It fails with the first error of any of them.
        """
        joint = self.create_joint_future(method, tied_futures)

        def settle(signal: futures.SafeFuture[Any]) -> None:
            deciding = signal.result()
            if deciding.cancelled():
                joint.cancel()
            else:
                error = deciding.take_error()
                joint.settle(None if error else deciding.result(), error)

        signal_all_done_or_failed(tied_futures).add_done_callback(settle)
        return joint

    def _divide_into_steps(self, method: str, parts: Sequence[CallPart]) -> list[GroupStep | None]:
        """Assign each part of a call to a step, so that no rank has two parts in one step."""
        if len(parts) == 1:
            return [self.lockstep.begin_step(method, parts[0].ranks)]

        # Each part goes into the first round that follows all earlier parts of its ranks.
        round_of_part = []
        ranks_by_round: dict[int, list[int]] = {}
        next_free_round = Counter[int]()
        for part in parts:
            round_number = max((next_free_round[rank] for rank in part.ranks), default=0)
            for rank in part.ranks:
                next_free_round[rank] = round_number + 1
            ranks_by_round.setdefault(round_number, []).extend(part.ranks)
            round_of_part.append(round_number)

        step_by_round = {
            round_number: self.lockstep.begin_step(method, ranks)
            for round_number, ranks in ranks_by_round.items()
        }
        return [step_by_round[round_number] for round_number in round_of_part]

    def _create_rank_call(self, method: str, rank: int, step: GroupStep | None) -> _RankCall:
        """Create the future of the call to one rank. Cancelling a step is up to the lockstep."""
        caller = self._endpoint.caller
        outgoing: list[OutgoingCall] = []
        describe = partial(submit.describe_wait, caller, method, self._actor_names[rank], outgoing)
        abandon = caller.abandon_all if step is None else partial(self.lockstep.cancel, step, rank)
        list_awaited = partial(list_awaited_calls, method, outgoing)
        future: Future[Any] = Future(
            self._endpoint.mailbox, outgoing, describe, abandon, list_awaited
        )
        future.add_done_callback(partial(self._forget_call, rank))
        return _RankCall(rank, step, future, outgoing)

    def _forget_call(self, rank: int, future: Future[Any]) -> None:
        self.open_calls[rank].pop(future, None)

    # -- on the peer loop ---------------------------------------------------------------------

    def _start_calls(
        self, calls: list[tuple[_RankCall, submit.PreparedCall]], wraps_errors: bool
    ) -> None:
        """Send the calls to their ranks, all in one iteration of the event loop."""
        for call, prepared in calls:
            if call.step is not None and self.lockstep.fault and not call.step.is_rescue:
                call.future.settle(error=self.lockstep.build_refusal())
                continue
            on_answer = partial(self._handle_answer, call, wraps_errors)
            name = self._actor_names[call.rank]
            submit.start_call(self._endpoint, name, prepared, on_answer, call.outgoing)
            for outgoing in call.outgoing:  # The list is empty if the call could not be sent.
                self._failing_members.record_start(outgoing, self._clock())

    def _handle_answer(
        self,
        call: _RankCall,
        wraps_errors: bool,
        outgoing: OutgoingCall,
        value: Any,
        error: Exception | None,
    ) -> None:
        """Tell the balancer and the lockstep of a rank's answer, and settle the call's future."""
        rank, step, future, _ = call
        # Do all the bookkeeping before the future is settled, so that it is up to date when anybody
        # sees the answer or finds the rank idle.
        self._failing_members.record_answer(outgoing, error, self._clock())
        has_died = is_callee_lost(error) and self._endpoint.running
        if has_died:
            self.dead_ranks.add(rank)
        self._forget_call(rank, future)
        if step is not None:
            failure = None if error is None else describe_error(error)
            self.lockstep.note_answer(step, rank, failure)

        if error is None or not wraps_errors:
            future.settle(value, error)
        elif has_died:
            self._fail_with_stderr_tail(outgoing.method, call, error)
        else:
            self._fail_call(outgoing.method, call, error, describe_error(error))

    def _fail_with_stderr_tail(self, method: str, call: _RankCall, error: Exception) -> None:
        """Fail the call to a dead worker, after asking its agent for its last lines."""
        cause = getattr(error, "cause", "") or str(error)

        def on_lines(answer: asyncio.Future[Any]) -> None:
            lines: list[str] = []
            if not answer.cancelled() and not answer.exception():
                lines = decode_answer(request, answer.result())
            self._fail_call(method, call, error, cause, lines)

        agent = self._agents[call.rank]
        request = peer_messages.GetLastLines(self._actor_names[call.rank])
        query = self._endpoint.call(
            agent, peer_messages.METHOD, (encode(request),), timeout=_STDERR_TAIL_TIMEOUT_S
        )
        query.add_done_callback(on_lines)

    def _fail_call(
        self, method: str, call: _RankCall, error: Exception, cause: str, lines: Sequence[str] = ()
    ) -> None:
        host = self._agents[call.rank].host
        failure = Failure(self._role, call.rank, host, cause, tuple(lines), error)
        call.future.settle(error=build_group_error(method, [failure]))
