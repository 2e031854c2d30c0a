"""Warn of code that limits its time with `signal.alarm` on a thread where Python forbids that.

Graders such as math-verify set a handler for SIGALRM, which raises `ValueError` off the main
thread. Their callers usually count every error as a wrong answer, so all scores are 0 and nothing
says why. The error is still raised, because other code catches it and rightly goes on.
"""

from __future__ import annotations

import itertools
import logging
import signal
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any

from runtime.base.private_names import PYTHON, Feature

logger = logging.getLogger(__name__)

_ALARM_WARNING = Feature(
    "the warning about signal.alarm",
    PYTHON,
    "a grader that limits its time off the main thread may score 0 without a word",
)

_c_module: Any = getattr(signal, "_signal", None)
_original_set_handler: Any = getattr(_c_module, "signal", None)


def warn_off_main_thread() -> None:
    """From now on, warn when a thread of this process fails to set a handler for SIGALRM.

    Each call counts the failures anew, so that each run of a pipeline has its warning.
    """
    if not _ALARM_WARNING.finds(signal, "_signal.signal"):
        return
    # `signal.signal` looks this name up at each call, so `from signal import signal` is seen, too.
    _c_module.signal = partial(_set_handler_or_warn, itertools.count(1))


def _set_handler_or_warn(failures: Iterator[int], number: int, handler: Any, /) -> Any:
    try:
        return _original_set_handler(number, handler)
    except ValueError:
        if number == signal.SIGALRM:
            _warn_of_alarm_failure(next(failures))
        raise


def _warn_of_alarm_failure(failures: int) -> None:
    """Warn that this thread cannot use `signal.alarm`, at failure 1, 10, 100 and so on."""
    if str(failures).rstrip("0") != "1":
        return
    logger.warning(
        "signal.alarm cannot be used on the thread %r (failure %d), so a grader that catches the "
        "ValueError scores right answers as wrong. Call it on a main thread: in a plain method of "
        "a worker, or in an operator or a plain service with concurrency=1 of an Environment. Or "
        "switch its time limit off: math-verify takes parsing_timeout=None and "
        "timeout_seconds=None",
        threading.current_thread().name,
        failures,
    )
