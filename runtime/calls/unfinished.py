"""The calls that a program still waits for when it ends their workers: awaited, or else cut off."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection

from runtime.base import program
from runtime.calls.endpoint import Endpoint
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.relay import RELAY
from runtime.errors import PeerLostError, join_names
from runtime.wire import messages

logger = logging.getLogger(__name__)

_LOOK_S = 0.01
_NOTICE_S = 3.0
_NAMED_CALLS = 4


def list_calls(endpoint: Endpoint, roles: Collection[str]) -> list[OutgoingCall]:
    """Return this process's open calls to the user's methods in these roles."""
    return [
        call
        for call in endpoint.caller.open_calls()
        if call.target.rpartition("-")[0] in roles and _is_work(call)
    ]


async def finish_calls(
    endpoint: Endpoint,
    roles: Collection[str],
    timeout_s: float,
    cause: str,
    *,
    at_exit: bool = False,
) -> list[OutgoingCall]:
    """Wait for the calls of `list_calls`, on the endpoint's loop, and return those that are late.

    Calls that are open after `timeout_s` seconds fail with `cause`. With `at_exit`, nobody is left
    to read a result, so a call that fails meanwhile fails the program.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + timeout_s
    # Calls that other threads have just made still lie in the mailbox.
    delivered = asyncio.Event()
    endpoint.mailbox.post(delivered.set)
    await delivered.wait()

    if at_exit:
        for call in list_calls(endpoint, roles):
            _fail_program_with(call, unless=cause)
    notice = loop.call_later(_NOTICE_S, _announce_wait, endpoint, roles, timeout_s)
    try:
        while list_calls(endpoint, roles) and loop.time() < deadline:  # noqa: ASYNC110 - calls have no event
            await asyncio.sleep(_LOOK_S)
    finally:
        notice.cancel()

    late = list_calls(endpoint, roles)
    for call in late:
        waiter = call.waiter
        if waiter is None:  # it was given up together with an earlier one
            continue
        endpoint.caller.abandon(call)
        role, _, rank = call.target.rpartition("-")
        waiter(call, None, PeerLostError(f"{call!r}: {cause}", "", role, int(rank), "", cause))
    return late


def describe_calls(calls: Collection[OutgoingCall]) -> str:
    """Name the first few of these calls, for a message."""
    return join_names(sorted({repr(call) for call in calls}), _NAMED_CALLS)


def _announce_wait(endpoint: Endpoint, roles: Collection[str], timeout_s: float) -> None:
    calls = list_calls(endpoint, roles)
    if calls:
        logger.warning(
            "waiting for %s to finish, for at most %g s", describe_calls(calls), timeout_s
        )


def _fail_program_with(call: OutgoingCall, unless: str) -> None:
    """Let an error of `call` fail the program, unless it is the loss that has this cause."""
    waiter = call.waiter
    if waiter is None or call.options.how == messages.CAST:
        return

    def note_error(call: OutgoingCall, value: object, error: Exception | None) -> object:
        is_cut_off = isinstance(error, PeerLostError) and error.cause == unless
        if error is not None and not is_cut_off:
            program.fail_at_exit(f"{call!r} has failed after the program's last line: {error}")
        return waiter(call, value, error)

    call.waiter = note_error


def _is_work(call: OutgoingCall) -> bool:
    """Return False for a stream or a read from a queue, which may wait for ever."""
    if call.options.how == messages.STREAM:
        return False
    if call.options.how == messages.CAST:
        return call.link is None  # once it is sent, nothing more is heard of it
    return call.method == RELAY or not call.method.startswith(RESERVED_PREFIX)
