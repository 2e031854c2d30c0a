"""Refuse the joint work of all ranks within a call that has reached only one worker of a pool."""

from __future__ import annotations

from runtime.calls import context
from runtime.calls.discovery.directory import get_actor_name
from runtime.calls.endpoint import IS_BALANCED
from runtime.calls.handlers.handler_context import current_handler
from runtime.calls.loops import peer_loop
from runtime.errors import MisuseError, RuntimeFault

_ANSWER_TIMEOUT_S = 10.0


def refuse_if_called_alone(reason: str) -> None:
    """Raise `MisuseError` if `call_any` has started this handler. `reason` ends the message."""
    handler = current_handler.get()
    node = context.get_installed()
    if handler is None or node is None:
        return

    async def ask_caller() -> bool:
        caller = get_actor_name(handler.peer)
        answer = node.endpoint.call(caller, IS_BALANCED, (handler.id,), timeout=_ANSWER_TIMEOUT_S)
        return bool(await answer)

    # Only the caller knows how it has made the call.
    try:
        is_alone = peer_loop.run_blocking(ask_caller(), node.loop, "waiting for ranks", "a thread")
    except RuntimeFault:
        return  # The caller cannot be asked, so this waits for the other ranks as usual.
    if is_alone:
        raise MisuseError(
            f"call_any has sent {handler.method.name}() to this worker alone, but {reason}"
        )
