"""Count the bytes of the values that this process holds for futures, for `peer-runtime status`."""

from __future__ import annotations

import weakref

_size_by_future: dict[weakref.ref[object], int] = {}


def add(future: object, size: int) -> None:
    """Count `size` bytes for as long as `future` exists."""
    # The callback runs no Python code, in which the error of a signal handler would be lost.
    _size_by_future[weakref.ref(future, _size_by_future.pop)] = size


def count_bytes() -> int:
    """Return the size of all values that are held now. Any thread may ask."""
    return sum(list(_size_by_future.values()))
