"""The calls that a program still waits for when it ends their workers: awaited, or else cut off."""

from __future__ import annotations

import asyncio
from collections.abc import Collection

from runtime.errors import PeerLostError
from runtime.peer.endpoint import Endpoint
from runtime.peer.method import RESERVED
from runtime.peer.outgoing import Outgoing
from runtime.peer.relay import RELAY
from runtime.wire import messages

_LOOK_S = 0.01


def list_calls(endpoint: Endpoint, roles: Collection[str]) -> list[Outgoing]:
    """Return this process's open calls to the user's methods in these roles."""
    return [
        call
        for call in endpoint.caller.open_calls()
        if call.target.rpartition("-")[0] in roles and _is_work(call)
    ]


async def finish_calls(
    endpoint: Endpoint, roles: Collection[str], timeout_s: float, cause: str
) -> list[Outgoing]:
    """Wait for the calls of `list_calls`, on the endpoint's loop. Fail those that are open after
    `timeout_s` seconds with `cause`, and return them."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    # Calls that other threads have just made still lie in the mailbox.
    delivered = asyncio.Event()
    endpoint.mailbox.post(delivered.set)
    await delivered.wait()
    while list_calls(endpoint, roles) and loop.time() < deadline:  # noqa: ASYNC110 - calls have no event
        await asyncio.sleep(_LOOK_S)
    late = list_calls(endpoint, roles)
    for call in late:
        waiter = call.waiter
        if waiter is None:  # it was given up together with an earlier one
            continue
        endpoint.caller.abandon(call)
        role, _, rank = call.target.rpartition("-")
        waiter(call, None, PeerLostError(f"{call!r}: {cause}", "", role, int(rank), "", cause))
    return late


def _is_work(call: Outgoing) -> bool:
    """Return False for a stream or a read from a queue, which may wait for ever."""
    if call.options.how == messages.STREAM:
        return False
    if call.options.how == messages.CAST:
        return call.link is None  # once it is sent, nothing more is heard of it
    return call.method == RELAY or not call.method.startswith(RESERVED)
