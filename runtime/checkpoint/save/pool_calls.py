"""Refuse a save of all ranks within a call that has reached only one worker of a pool."""

from __future__ import annotations

from runtime.calls import context
from runtime.calls.discovery.directory import get_actor_name
from runtime.calls.endpoint import IS_BALANCED
from runtime.calls.handlers.handler_context import current_handler
from runtime.calls.identity import get_torch_distributed
from runtime.calls.loops import peer_loop
from runtime.errors import MisuseError, RuntimeFault

_ANSWER_TIMEOUT_S = 10.0


def refuse_if_called_alone() -> None:
    """Raise `MisuseError` if `call_any` has started the handler that is about to save."""
    handler = current_handler.get()
    node = context.get_installed()
    # Let a worker with a process group go on, since it can pass the call on to the others.
    if handler is None or node is None or get_torch_distributed() is not None:
        return

    async def ask_caller() -> bool:
        caller = get_actor_name(handler.peer)
        answer = node.endpoint.call(caller, IS_BALANCED, (handler.id,), timeout=_ANSWER_TIMEOUT_S)
        return bool(await answer)

    # Only the caller knows how it has made the call.
    try:
        is_alone = peer_loop.run_blocking(ask_caller(), node.loop, "save()", "save_async")
    except RuntimeFault:
        return  # The caller cannot be asked, so the save waits for the other ranks as usual.
    if is_alone:
        raise MisuseError(
            f"call_any has sent {handler.method.name}() to this worker alone, but this save would "
            "wait for all workers of its role: write save(..., alone=True), in a folder of its own"
        )
