"""Cancel a call from any process, together with the calls that it has made itself.

    any process ── `_CANCEL_METHOD` ──▶ the owner ── `_CANCEL_CHILDREN_METHOD` ──▶ the callee

Only the owner of a call knows where it runs, and only its callee knows its *children*: the tasks
and the calls of actors that it has started. The callee owns those, and cancels them likewise.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from runtime.as_ray.refusals import refuse
from runtime.calls import context
from runtime.calls.calling.routes import Target
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.handlers.handler_context import current_handler, get_current_call
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import OutgoingCall
from runtime.calls.references.borrowed import BorrowedFuture
from runtime.errors import Closed
from runtime.wire.codec import encode_arguments

# The reserved prefix makes these methods run on the peer loop, so they are served even while the
# user's code blocks.
_CANCEL_METHOD = RESERVED_PREFIX + "ray_cancel"
_CANCEL_CHILDREN_METHOD = RESERVED_PREFIX + "ray_cancel_children"

killers: dict[Future[Any], Callable[[], None]] = {}
"""For each future of an unfinished task of this process, a function that kills its worker."""

attempt_finders: dict[Future[Any], Callable[[], OutgoingCall | None]] = {}
"""For each future of a running task or stream, a function that returns the call which runs it."""

_children: dict[tuple[str, int], set[Future[Any]]] = {}
"""The unfinished children of the calls that this process has served, by their caller and id."""
_children_lock = threading.RLock()


def serve_requests(endpoint: Endpoint) -> None:
    """Let other processes cancel the calls that this one owns or runs."""
    endpoint.export(_CANCEL_METHOD, _serve_cancel)
    endpoint.export(_CANCEL_CHILDREN_METHOD, _serve_cancel_children)


def note_child(future: Future[Any]) -> None:
    """Record the future of a new call as a child of the task or method that runs here, if any."""
    parent = current_handler.get()
    if parent is None:
        return
    key = (parent.peer, parent.id)

    def forget(done: Future[Any]) -> None:
        with _children_lock:
            _children[key].remove(done)
            if not _children[key]:
                del _children[key]

    with _children_lock:
        _children.setdefault(key, set()).add(future)
    future.add_done_callback(forget)


def cancel(future: Future[Any], *, force: bool, recursive: bool) -> None:
    """Cancel the call of `future` for everybody, unless it has ended. Any thread may call this."""
    if isinstance(future, BorrowedFuture):
        _post(_send_request, future.owner, _CANCEL_METHOD, future.id, force, recursive)
        return
    if force and future not in killers and not future.done():
        refuse(
            "cancelling an actor's call with force=True",
            "leave force out, or end the actor with ray.kill()",
        )
    _cancel_own(future, force, recursive)


def _cancel_own(future: Future[Any], force: bool, recursive: bool) -> None:
    # Look up the worker and the call before cancelling, since a cancelled call is soon forgotten.
    kill_worker = killers.get(future) if force else None
    call = _find_running_call(future) if recursive else None
    future.cancel()
    if call is not None:
        _post(_send_request, call.target, _CANCEL_CHILDREN_METHOD, call.id, force)
    if kill_worker is not None:
        kill_worker()


def _find_running_call(future: Future[Any]) -> OutgoingCall | None:
    """Return the call of `future`, if it has been sent and has not ended."""
    if future.done():
        return None
    find_attempt = attempt_finders.get(future)
    call = next(iter(future._calls), None) if find_attempt is None else find_attempt()
    if call is None or call.link is None:
        return None
    return call


def _post(work: Callable[..., None], *args: Any) -> None:
    """Run `work` on the peer loop, after the cancellations that have been posted before it."""
    with suppress(Closed):  # The calls have ended with the job.
        context.get_current().endpoint.mailbox.post(work, *args)


def _send_request(target: Target, method: str, *args: Any) -> None:
    """Call a method of this module in another process. If that is dead, nothing is left to do."""
    with suppress(Closed):
        caller = context.get_current().endpoint.caller
        caller.call(target, method, encode_arguments(args), lambda *answer: None)


async def _serve_cancel(future_id: str, force: bool, recursive: bool) -> None:
    future = context.get_current().endpoint.futures.find_own(future_id)
    _cancel_own(future, force, recursive)


async def _serve_cancel_children(call_id: int, force: bool) -> None:
    with _children_lock:
        children = list(_children.get((get_current_call().peer, call_id), ()))
    for child in children:
        _cancel_own(child, force, recursive=True)
