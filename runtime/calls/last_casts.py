"""Wait for the casts (one-way calls) that are still under way when a program ends.

Nobody waits for a cast, so a program can end long before a busy callee has read its last ones.
"""

from __future__ import annotations

import asyncio
import logging
from contextlib import suppress

from runtime.calls.calling.caller import Caller
from runtime.calls.discovery.locator import PING
from runtime.calls.endpoint import Endpoint
from runtime.calls.method import is_internal
from runtime.errors import RuntimeFault
from runtime.wire import codec, messages

logger = logging.getLogger(__name__)

_STALL_LIMIT_S = 5.0
"""This is half of the default `--shutdown-timeout`, so that a stopped worker ends within that."""
_POLL_INTERVAL_S = 0.01


async def wait_for_last_casts(endpoint: Endpoint) -> None:
    """Wait until all casts have reached their callees, or warn once they have stopped moving."""
    # The casts of other threads may still lie in the mailbox.
    await endpoint.mailbox.wait_for_posted_work()

    caller = endpoint.caller
    targets = {
        call.target
        for call in caller.list_open_calls()
        if call.options.kind == messages.CAST
        and not call.route.is_fixed
        and not is_internal(call.method)
    }

    async with asyncio.TaskGroup() as group:
        pings = {name: group.create_task(_ping_behind_casts(caller, name)) for name in targets}
        while not all(ping.done() for ping in pings.values()):
            unsent_bytes = caller.routes.count_unsent_bytes()
            await asyncio.wait(pings.values(), timeout=_STALL_LIMIT_S)
            if caller.routes.count_unsent_bytes() >= unsent_bytes:
                break
        stalled_targets = [name for name, ping in pings.items() if ping.cancel()]

    for target in sorted(stalled_targets):
        logger.warning(
            "the last one-way calls to %s may be lost: it has taken nothing for %g s",
            target,
            _STALL_LIMIT_S,
        )


async def _ping_behind_casts(caller: Caller, target: str) -> None:
    """Return when `target` has all casts to it, or is gone."""
    # A ping would pass the casts that wait for a broadcast, or for a future among their arguments.
    route = caller.routes.get_or_create(target)
    while route.list_waiting_casts():  # noqa: ASYNC110 - an event would cost every call
        await asyncio.sleep(_POLL_INTERVAL_S)
    # A link keeps its order. If the callee is gone, each of its casts has logged that already.
    with suppress(RuntimeFault):
        await caller.call_async(target, PING, codec.encode_arguments((), None))
