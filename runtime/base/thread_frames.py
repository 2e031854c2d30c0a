"""Get the frames that the threads of this process run, and the exceptions that they handle."""

from __future__ import annotations

import sys
from types import FrameType

from runtime.base.private_names import PYTHON, Feature

_THREAD_STACKS = Feature(
    "reading the stacks of threads",
    PYTHON,
    "reports of hangs do not show where a worker is, and a program that ends without sys.exit() "
    "stops its job as unfinished",
)


def get_current_frames() -> dict[int, FrameType]:
    """Return the innermost frame of each thread."""
    if not _THREAD_STACKS.finds(sys, "_current_frames"):
        return {}
    return sys._current_frames()


def get_handled_errors() -> dict[int, BaseException]:
    """Return the exception of each thread that is in an `except`, a `finally` or an `__exit__`."""
    if not _THREAD_STACKS.finds(sys, "_current_exceptions"):
        return {}
    errors = sys._current_exceptions()
    return {thread: error for thread, error in errors.items() if error is not None}
