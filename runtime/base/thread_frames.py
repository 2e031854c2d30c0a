"""Get the frames that the threads of this process are running."""

from __future__ import annotations

import gc
import sys
from itertools import chain
from operator import call
from types import FrameType
from typing import cast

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
    if sys.version_info >= (3, 12):
        return sys._current_frames()

    # In Python 3.11 a garbage collection inside that call can deadlock (cpython#106883), so the
    # collector is turned off around it. No other thread may run meanwhile: it could find the
    # collector off, or turn it off itself. So lazy iterators make all calls from within C.
    steps_by_collector_state = {
        True: (gc.disable, sys._current_frames, gc.enable),
        False: (gc.disable, sys._current_frames, gc.disable),
    }
    collector_state = map(call, [gc.isenabled])
    steps = chain.from_iterable(map(steps_by_collector_state.__getitem__, collector_state))
    # The result holds this very frame. In a variable it would form a cycle, and keep all alive.
    return cast("dict[int, FrameType]", tuple(map(call, steps))[1])
