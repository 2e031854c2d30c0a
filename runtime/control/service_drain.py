"""Finish the work that a service has handed over, before a job that succeeds stops its services.

A service's own end is too late for that, since its callees are stopped with it. So the master first
asks all services to drain, in rounds (`control/membership/stop_order.py`). Their programs and their
handlers run on meanwhile. The rule is that of `base/user_program/ending.py`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from runtime.base import waits
from runtime.base.concurrency.threads import run_on_thread
from runtime.base.user_program import ending
from runtime.base.user_program.ending import Outstanding
from runtime.calls import unread
from runtime.calls.context import Context, get_identity
from runtime.calls.loops import peer_loop
from runtime.calls.outstanding import WorkToDrain
from runtime.control.membership.messages import ReportDrained, ReportEndWait, WaitForDrain
from runtime.control.public import get_client
from runtime.errors import PeerLostError, RuntimeFault

_RETRY_INTERVAL_S = 0.5


class _NoQueues:
    """The `QueueDrain` of a process that has opened no queue."""

    def has_unwanted_results(self) -> bool:
        return False

    async def list_outstanding(self) -> list[Outstanding]:
        return []


class ServiceDrain:
    """Takes this service through the rounds of its job's drain. Use it on the peer loop."""

    def __init__(self, context: Context, stall_limit_s: float) -> None:
        self._context = context
        self._client = get_client(context)
        self._stall_limit_s = stall_limit_s
        self._awaited_methods: set[str] = set()
        self._drained_progress: object = None
        """How many calls this process had served, and items it had moved, at its last round."""
        self._has_stalled = False

    async def run(self) -> None:
        """Drain whenever the master asks for it, until it stops the services."""
        spec = get_identity()
        roles = spec.job.roles.values() if spec else ()
        unread.expect_end_of_drivers([role.name for role in roles if role.driver])
        last_round = 0
        with suppress(RuntimeFault):  # The job has ended, or has given this process up.
            while (next_round := await self._wait_for_round(last_round)) is not None:
                last_round = next_round
                loss = await self._drain() or unread.take_failure() or _describe_failure()
                await self._client.ask(ReportDrained(loss))
            ending.note_services_stopped()

    async def _wait_for_round(self, last_round: int) -> int | None:
        while True:
            with suppress(PeerLostError):  # The job is electing another master.
                return await self._client.ask(WaitForDrain(last_round))
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _drain(self) -> str:
        """Wait for the work that has been handed over so far. Return what is lost, in words."""
        # Skip a later round unless this service was given more to do. Its new work otherwise comes
        # from a loop of its own, whose backlog may grow with each round.
        progress = waits.count_progress()
        if progress == self._drained_progress or self._has_stalled:
            return ""
        self._drained_progress = progress

        queues = (self._context.drain_queues or _NoQueues)()
        endpoint = self._context.endpoint
        calls = WorkToDrain(endpoint, self._awaited_methods, queues.has_unwanted_results)

        async def list_outstanding() -> list[Outstanding]:
            return await calls.list_outstanding() + await queues.list_outstanding()

        def poll() -> Sequence[Outstanding]:
            return peer_loop.submit(list_outstanding(), self._context.loop).result()

        try:
            left: Sequence[Outstanding] = await list_outstanding()
            if left:
                await self._client.ask(ReportEndWait(ending.describe(left)))
                wait = partial(ending.wait_for, poll, self._stall_limit_s, show=self._report_wait)
                left = await asyncio.wrap_future(run_on_thread("runtime-drain", wait))
        finally:
            await calls.close()
        self._has_stalled = bool(left)
        if ending.is_stopped():
            return ""
        return ending.judge_stalled_work(left, self._stall_limit_s)

    def _report_wait(self, awaited: str) -> None:
        """Tell the master what is left, so that it goes on waiting. Any thread may call this."""
        if awaited:
            self._context.endpoint.mailbox.run(self._client.report_end_wait, awaited)


def _describe_failure() -> str:
    """Return why this program must fail, which the exit code of a stopped one would not show."""
    return str(ending.get_failure() or "")
