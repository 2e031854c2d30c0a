"""Put a handler under its `@rpc(kill_after=)`.

The worker only notes when the handler begins and ends. Its agent watches the time
(`agent/supervision/time_limits.py`), so a handler can hold the GIL and use any signal or timer.

The limit is added when a function is exported. A direct call of that function has none.
"""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Callable
from typing import Any

from runtime.calls.method import check_can_be_limited
from runtime.errors import MisuseError
from runtime.processes import limited_calls

_worker_address: str | None = None


def set_worker_address(address: str | None) -> None:
    """Say at which address an agent watches this process. With None, no agent does."""
    global _worker_address
    _worker_address = address


def limit_time(name: str, handler: Callable[..., Any], limit_s: float) -> Callable[..., Any]:
    """Return `handler`, exported as `name`, with a limit of `limit_s` seconds on each call."""
    # Check again here. `@rpc` never sees a method that inherits `kill_after` from the method that
    # it overrides.
    check_can_be_limited(name, handler)

    @functools.wraps(handler)
    def run_limited(*args: Any, **kwargs: Any) -> Any:
        # Refuse only when the handler is called, and not when it is exported. A driver exports all
        # `@rpc` functions of its script automatically, even if it never serves them.
        address = _worker_address
        if address is None:
            raise MisuseError(
                f"{name}() has a kill_after, but this program is no worker that its job could "
                "kill: serve the method in a role or a worker group, or call it directly"
            )

        call = limited_calls.LimitedCall(
            name, limit_s, threading.get_native_id(), threading.get_ident(), time.monotonic()
        )
        limited_calls.write_note(address, call)
        try:
            return handler(*args, **kwargs)
        except TypeError as error:
            # Remove this wrapper's frame from the traceback. `execution.py` recognizes arguments
            # that do not fit the signature by a traceback that has no frame below its own.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        finally:
            # Remove the note only on the thread that wrote it. A child that the handler has forked
            # may return through this frame too.
            if threading.get_native_id() == call.thread_id:
                limited_calls.remove_note(address, call)

    return run_limited
