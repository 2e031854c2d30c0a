"""Count the bytes of the values that this process holds for futures, for `peer-runtime status`."""

from __future__ import annotations

import weakref

_size_by_future: dict[weakref.ref[object], int] = {}


def add(future: object, size: int) -> None:
    """Count `size` bytes for as long as `future` exists."""
    # Use the built-in `pop` as the callback. A signal handler could run inside a callback that is
    # written in Python, and Python would discard the handler's exception there.
    _size_by_future[weakref.ref(future, _size_by_future.pop)] = size


def count_bytes() -> int:
    """Return the size of all values that are held now. Any thread may ask."""
    return sum(list(_size_by_future.values()))
