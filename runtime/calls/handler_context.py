"""The handler that code runs in: who called it, and what it waits for."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

from runtime.errors import MisuseError

if TYPE_CHECKING:
    from runtime.calls.incoming import IncomingCall

current_handler: ContextVar[IncomingCall | None] = ContextVar("runtime_rpc_handler", default=None)
"""The call that this code answers, if any."""


def get_current_call() -> IncomingCall:
    """The call whose handler this code runs in. `MisuseError` outside of one."""
    running = current_handler.get()
    if running is None:
        raise MisuseError("this is not running in an RPC handler")
    return running
