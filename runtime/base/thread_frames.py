"""Get the frames that the threads of this process run, and the exceptions that they handle."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable
from itertools import chain
from operator import call
from types import FrameType
from typing import TypeVar, cast

from runtime.base.private_names import PYTHON, Feature

T = TypeVar("T")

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
    # Turn the garbage collector off, since a collection inside `sys._current_frames` can deadlock
    # (cpython#106883).
    return call_without_collector(sys._current_frames)


def get_handled_errors() -> dict[int, BaseException]:
    """Return the exception of each thread that is in an `except`, a `finally` or an `__exit__`."""
    if not _THREAD_STACKS.finds(sys, "_current_exceptions"):
        return {}
    errors = {}
    for thread, handled in call_without_collector(sys._current_exceptions).items():
        # Python 3.11 gives the triple of `sys.exc_info()`.
        error: object = handled[1] if isinstance(handled, tuple) else handled
        if isinstance(error, BaseException):
            errors[thread] = error
    return errors


def call_without_collector(function: Callable[[], T]) -> T:
    """Call a function that is written in C, with no garbage collection inside of it."""
    # From 3.12 on, allocating an object does not start a garbage collection. Python collects only
    # between bytecode instructions, and where C code checks for signals.
    if sys.version_info >= (3, 12):
        return function()

    # No other thread may run while the collector is off: it could see that state, or turn the
    # collector off itself. So chain lazy iterators, which make all the calls from C, with no
    # bytecode between them at which Python could switch threads.
    steps_by_collector_state = {
        True: (gc.disable, function, gc.enable),
        False: (gc.disable, function, gc.disable),
    }
    collector_state = map(call, [gc.isenabled])
    steps = chain.from_iterable(map(steps_by_collector_state.__getitem__, collector_state))
    was_collecting = gc.isenabled()
    try:
        # Do not store the result in a variable. It refers to this very frame, so that would form a
        # reference cycle, which keeps all the frames alive.
        return cast("T", tuple(map(call, steps))[1])
    except BaseException:
        # An error of `function` skips the last step, so the collector would stay off for good.
        if was_collecting:
            gc.enable()
        raise
