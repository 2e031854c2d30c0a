"""Let code find the incoming call whose handler it runs in."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING

from runtime.base import waits
from runtime.errors import MisuseError

if TYPE_CHECKING:
    from runtime.calls.handlers.incoming import IncomingCall

current_handler: ContextVar[IncomingCall | None] = waits.current_handler
"""The call whose handler this code runs in, or None outside of handlers."""


def get_current_call() -> IncomingCall:
    """Return the call whose handler this code runs in. Raise `MisuseError` outside of handlers."""
    call = current_handler.get()
    if call is None:
        raise MisuseError("this is not running in an RPC handler")
    return call
