"""Finish the work that a service has handed over, before a job that succeeds stops its services.

A service's own end is too late for that, since its callees are stopped with it. So the master first
asks all services to drain, in rounds (`control/membership/stop_order.py`). Their programs and their
handlers run on meanwhile. The rule is that of `base/user_program/ending.py`.

When the service is then stopped, it waits for the work of its clean-up, and reports once more.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.base import waits
from runtime.base.concurrency.threads import run_on_thread
from runtime.base.user_program import cleanup, ending
from runtime.base.user_program.ending import Outstanding
from runtime.calls import unread
from runtime.calls.activity import QueueDrain
from runtime.calls.context import Context, get_identity
from runtime.calls.loops import peer_loop
from runtime.calls.service_work import CleanupWork, WorkToDrain
from runtime.control.membership.messages import ReportDrained, ReportEndWait, WaitForDrain
from runtime.control.public import get_client
from runtime.errors import PeerLostError, RuntimeFault
from runtime.job import parse_actor_name

_RETRY_INTERVAL_S = 0.5
_REPORT_TIMEOUT_S = 10.0
_ORDER_RULE = (
    "To have a callee or a reader outlive this service, give that callee or reader a role of its "
    "own that does not call this service, and make its RoleGroup or DataQueue in setup()"
)


class _NoQueues:
    """The `QueueDrain` of a process that has opened no queue."""

    def has_unwanted_results(self) -> bool:
        return False

    async def end_unclosed_inputs(self) -> None:
        pass

    async def list_unfinished_inputs(self) -> list[Outstanding]:
        return []

    async def list_used_workers(self) -> list[str]:
        return []

    async def list_cleanup_items(self) -> list[Outstanding]:
        return []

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
        """True if calls or items were left at the last poll."""
        self._has_reported_cleanup = False
        ending.add(ending.Step.FINISH_WORK, self._finish_cleanup)

    async def run(self) -> None:
        """Drain whenever the master asks for it, until it stops the services."""
        spec = get_identity()
        roles = spec.job.roles.values() if spec else ()
        unread.expect_end_of_drivers([role.name for role in roles if role.driver])
        last_round = 0
        with suppress(RuntimeFault):  # The job has ended, or has given this process up.
            while (next_round := await self._wait_for_round(last_round)) is not None:
                if ending.has_drained() and ending.is_stopped():
                    return  # This round is for the services that are stopped later.
                if not ending.has_drained():
                    ending.note_drain()
                    self._client.spawn(self._watch_for_stuck_cleanup(), "watch the clean-up")
                last_round = next_round
                await self._finish_reading()
                loss = await self._drain() or unread.take_failure() or _describe_failure()
                used_roles = await self._list_used_roles()
                await self._client.ask(ReportDrained(loss, used_roles, cleanup.is_possible()))
            ending.note_services_stopped()

    async def _list_used_roles(self) -> tuple[str, ...]:
        caller = self._context.endpoint.caller
        workers = [route.name for route in caller.routes.list_all() if not route.is_fixed]
        workers += await self._open_queue_drain().list_used_workers()
        return (*caller.used_roles.union(parse_actor_name(name).role for name in workers),)

    def _finish_cleanup(self) -> None:
        """Wait for the work of the clean-up, and tell the master. This runs on the main thread."""
        endpoint = self._context.endpoint
        if not (ending.has_drained() and ending.is_stopped() and endpoint.running):
            return
        loop = self._context.loop
        with suppress(RuntimeFault, TimeoutError):  # The job has ended.
            work = peer_loop.submit(self._open_cleanup_work(), loop).result()

            def poll() -> Sequence[Outstanding]:
                return peer_loop.submit(work.list_outstanding(), loop).result()

            try:
                left = ending.wait_for(poll, self._stall_limit_s)
            finally:
                peer_loop.submit(work.close(), loop).result()
            peer_loop.submit(self._report_cleanup(left), loop).result(_REPORT_TIMEOUT_S)

    def _open_queue_drain(self) -> QueueDrain:
        return (self._context.drain_queues or _NoQueues)()

    async def _open_cleanup_work(self) -> CleanupWork:
        endpoint = self._context.endpoint
        await endpoint.mailbox.wait_for_posted_work()
        return CleanupWork(endpoint, self._open_queue_drain())

    async def _watch_for_stuck_cleanup(self) -> None:
        """Report the work for which the clean-up still waits, shortly before it is killed."""
        while ending.may_wait(0.0, math.inf):  # noqa: ASYNC110 - a signal handler sets the deadline
            await asyncio.sleep(_RETRY_INTERVAL_S)
        # Answer the casts now. The sender of an endless loop would take the kill for a crash.
        self._context.endpoint.give_up_running_casts()
        work = await self._open_cleanup_work()
        left = await work.list_outstanding()
        await work.close()
        if left:
            with suppress(RuntimeFault):  # The job has ended.
                await self._report_cleanup(left)

    async def _report_cleanup(self, left: Sequence[Outstanding]) -> None:
        if self._has_reported_cleanup:
            return
        self._has_reported_cleanup = True
        loss = ""
        if failures := unread.describe_lost_cleanup():
            loss = (
                f"{failures} has failed in teardown() or finally: call result(), and catch the "
                f"error where it is tolerated. {_ORDER_RULE}"
            )
        elif lost := [work for work in left if work.is_owed]:
            loss = (
                f"the job's end has cut off {ending.describe(lost)}, from teardown() or finally: "
                f"raise --shutdown-timeout if they take long. {_ORDER_RULE}"
            )
        await self._client.ask(ReportDrained(loss))

    async def _wait_for_round(self, last_round: int) -> int | None:
        while True:
            with suppress(PeerLostError):  # The job is electing another master.
                return await self._client.ask(WaitForDrain(last_round))
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _finish_reading(self) -> None:
        """Let this service finish reading the queues that their producers have left open."""
        queues = self._open_queue_drain()
        await queues.end_unclosed_inputs()
        await self._wait_for(queues.list_unfinished_inputs)

    async def _drain(self) -> str:
        """Wait for the work that has been handed over so far. Return what is lost, in words."""
        # Skip a later round unless this service was given more to do. Its new work otherwise comes
        # from a loop of its own, whose backlog may grow with each round.
        progress = waits.count_progress()
        if progress == self._drained_progress or self._has_stalled:
            return ""
        self._drained_progress = progress

        queues = self._open_queue_drain()
        endpoint = self._context.endpoint
        calls = WorkToDrain(endpoint, self._awaited_methods, queues.has_unwanted_results)

        async def list_outstanding() -> list[Outstanding]:
            works = await calls.list_outstanding() + await queues.list_outstanding()
            self._has_stalled = bool(works)
            return works

        try:
            left = await self._wait_for(list_outstanding)
        finally:
            await calls.close()
        if ending.is_stopped():
            return ""
        return ending.judge_stalled_work(left, self._stall_limit_s)

    async def _wait_for(
        self, list_outstanding: Callable[[], Coroutine[Any, Any, list[Outstanding]]]
    ) -> Sequence[Outstanding]:
        """Do `ending.wait_for` on a thread, and tell the master meanwhile what is left."""

        def poll() -> Sequence[Outstanding]:
            return peer_loop.submit(list_outstanding(), self._context.loop).result()

        left = await list_outstanding()
        if not left:
            return left
        await self._client.ask(ReportEndWait(ending.describe(left)))
        wait = partial(ending.wait_for, poll, self._stall_limit_s, show=self._report_wait)
        return await asyncio.wrap_future(run_on_thread("runtime-drain", wait))

    def _report_wait(self, awaited: str) -> None:
        """Tell the master what is left, so that it goes on waiting. Any thread may call this."""
        if awaited:
            self._context.endpoint.mailbox.run(self._client.report_end_wait, awaited)


def _describe_failure() -> str:
    """Return why this program must fail, which the exit code of a stopped one would not show."""
    return str(ending.get_failure() or "")
