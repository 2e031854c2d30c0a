"""Tell which handlers have cleared an `asyncio.Event`.

A handler that awaits a cleared event was either paused by other code, or has cleared it itself to
await a tool's next answer. Nothing else shows the difference.
"""

from __future__ import annotations

import asyncio
import functools
from weakref import WeakKeyDictionary

from runtime.base import waits

_clearing_methods = WeakKeyDictionary[asyncio.Event, set[str]]()
"""For each watched event, the names of the handlers that have cleared it."""


def watch(event: asyncio.Event) -> None:
    """Note from now on who clears `event`, which stays as it is."""
    _patch_clear()
    _clearing_methods.setdefault(event, set())


def was_cleared_by(event: asyncio.Event, method_name: str | None) -> bool:
    """Return whether a handler of that name has ever cleared a watched event."""
    return method_name in _clearing_methods[event]


@functools.cache
def _patch_clear() -> None:
    original = asyncio.Event.clear

    @functools.wraps(original)
    def clear(self: asyncio.Event) -> None:
        handler = waits.current_handler.get()
        # Check the exact type before the lookup. Subclasses of `Event` are never watched, and may
        # be unhashable.
        if handler is not None and type(self) is asyncio.Event and self in _clearing_methods:
            _clearing_methods[self].add(handler.method.name)
        original(self)

    asyncio.Event.clear = clear  # type: ignore[method-assign]
