"""Wait for the answers that are still under way when a program ends.

A program cannot tell when the result that its handler has returned has left the host. An answer
that is cut off is no silent loss, since its caller gets an error.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runtime.base.user_program import ending
from runtime.calls.endpoint import Endpoint
from runtime.calls.handlers.incoming import CLOSED, IncomingCall
from runtime.transport.base import Link

_POLL_INTERVAL_S = 0.01


async def wait_for_last_answers(endpoint: Endpoint, stall_limit_s: float) -> None:
    """Wait until all answers have arrived, or have not moved for `stall_limit_s` seconds."""
    await endpoint.mailbox.wait_for_posted_work()
    async with asyncio.TaskGroup() as group:
        for link, calls in endpoint.list_incoming_calls().items():
            group.create_task(_wait_for_answers(link, calls, stall_limit_s))


async def _wait_for_answers(link: Link, calls: list[IncomingCall], stall_limit_s: float) -> None:
    """Wait until all that handlers have returned or yielded so far has left on `link`.

    Handlers that are still at work are not waited for. Their callers get an error.
    """
    output_counts = {call: call.output_count for call in calls if call.output_count}
    results = [call for call in output_counts if call.stream is None]
    streams = {call: call.stream for call in output_counts if call.stream is not None}

    def measure_backlog() -> tuple[int, int]:
        item_count = sum(
            stream.count_left_to_fetch(output_counts[call])
            for call, stream in streams.items()
            if call.state != CLOSED
        )
        return item_count, link.count_queued_bytes()

    # A handler that has returned counts as running while its thread copies the result, which takes
    # seconds for gigabytes. Wait for those copies.
    while any(call.is_handler_running for call in results):  # noqa: ASYNC110 - no event tells this
        await asyncio.sleep(_POLL_INTERVAL_S)
    if output_counts:
        # Give the copied results time to get through the mailbox to the link.
        await asyncio.sleep(_POLL_INTERVAL_S)
    await _wait_while_shrinking(measure_backlog, stall_limit_s)

    # Wait once more for the generators that have ended meanwhile. Their consumers must also receive
    # the last items and the end of the stream.
    ended_streams = [
        call for call, stream in streams.items() if call.state != CLOSED and stream.has_ended
    ]
    if ended_streams and not any(measure_backlog()):
        await _wait_for_answers(link, ended_streams, stall_limit_s)


async def _wait_while_shrinking(
    measure_backlog: Callable[[], tuple[int, int]], stall_limit_s: float
) -> None:
    """Wait until a backlog of items and bytes is gone, or has not shrunk within the limit."""
    clock = asyncio.get_running_loop().time
    lowest_backlog = measure_backlog()
    shrunk_at = clock()
    while any(backlog := measure_backlog()):
        if backlog < lowest_backlog:
            lowest_backlog = backlog
            shrunk_at = clock()
        # Give up sooner if only a stream's items are left, since its consumer may have stopped
        # reading for good.
        _, byte_count = backlog
        patience = 1.0 if byte_count else ending.ABANDONED_WORK_PATIENCE
        if not ending.may_wait(clock() - shrunk_at, patience * stall_limit_s):
            return
        await asyncio.sleep(_POLL_INTERVAL_S)
        if not any(measure_backlog()):
            # Yield once before measuring again, since items that were just fetched reach their link
            # only in the next pass of the loop.
            await asyncio.sleep(0)
