"""Warn of the work that a program's end cuts off, though nobody has cancelled it or waits for it.

That work gets a second to finish. Waiting for good would hold up a program that has started an
endless loop by a call.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runtime.base import waits
from runtime.calls import unread
from runtime.calls.endpoint import Endpoint
from runtime.calls.handlers.incoming import QUEUED
from runtime.calls.method import is_internal
from runtime.calls.unread import DroppedWork
from runtime.job import parse_actor_name
from runtime.wire import messages

_GRACE_S = 1.0
_POLL_INTERVAL_S = 0.01

sources: list[Callable[[Endpoint, set[str]], list[DroppedWork]]] = []
"""The functions that list other unfinished work, given the `what` of this process's open waits."""


async def warn_of_dropped_work(endpoint: Endpoint, *, is_stopped: bool = False) -> None:
    """Log one warning for each method or queue with unfinished work, and the unread errors."""
    if is_stopped:
        # A stop is meant to end what runs. Only the casts that have never begun are lost by it.
        unfinished = _list_casts(endpoint, only_queued=True)
    else:
        unfinished = await _let_work_finish(endpoint)
    unread.dropped_counts.update(unfinished)
    unread.report_at_end()


async def prepare_for_return(endpoint: Endpoint) -> None:
    """Let open work finish before a driver that stays for others reports its return.

    The job stops its services once the last driver has reported. The calls that are open then fail,
    so count those as dropped, and do not log an error for each.
    """
    await _let_work_finish(endpoint)
    unread.calls_open_at_return.update(_find_calls(endpoint, awaited=set()))


async def _let_work_finish(endpoint: Endpoint) -> list[DroppedWork]:
    """Wait briefly for the work that nobody awaits, and return what is still unfinished then."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _GRACE_S
    while True:
        unfinished = _list_unfinished_work(endpoint)
        if not unfinished or loop.time() >= deadline:
            return unfinished
        await asyncio.sleep(_POLL_INTERVAL_S)


def _list_unfinished_work(endpoint: Endpoint) -> list[DroppedWork]:
    awaited = {wait.what for wait in waits.list_open_waits()}
    calls = _find_calls(endpoint, awaited)
    unfinished = [*calls.values(), *_list_casts(endpoint, only_queued=False)]
    for list_work in sources:
        unfinished += list_work(endpoint, awaited)
    return unfinished


def _find_calls(endpoint: Endpoint, awaited: set[str]) -> dict[int, DroppedWork]:
    """Return the user's open calls by their ids, apart from those of the `awaited` methods."""
    remedy = "wait for their results before the program ends, or cancel them"
    unfinished = {}
    for call in endpoint.caller.list_open_calls():
        # Leave out the calls that do not block. Those of `rollouts` and of Ray may be left behind.
        is_plain = call.options.kind == messages.UNARY and call.options.blocks
        name = f"{parse_actor_name(call.target).role}.{call.method}()"
        if is_plain and not is_internal(call.method) and name not in awaited:
            unfinished[call.id] = DroppedWork(f"the calls of {name}", remedy)
    return unfinished


def _list_casts(endpoint: Endpoint, only_queued: bool) -> list[DroppedWork]:
    remedy = "let their sender wait for the result of a last call before this worker ends"
    return [
        DroppedWork(f"the one-way calls of {call.method.name}() that had arrived", remedy)
        for call in endpoint.list_incoming_casts()
        if call.method.is_users and (call.state == QUEUED or not only_queued)
    ]
