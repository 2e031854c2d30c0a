"""Find the exceptions that may explain a hang: those being handled, and one that ended a thread.

Nothing has printed an exception whose `finally` is stuck. A thread that has died leaves no stack,
though the main thread may wait for it for ever.
"""

from __future__ import annotations

import threading
import traceback
from typing import NamedTuple

from runtime.base.thread_frames import get_handled_errors
from runtime.worker.watcher.frames import Location

_MAX_TEXT_LENGTH = 120
_CONTROL_FLOW_ERRORS = (StopIteration, StopAsyncIteration, GeneratorExit)


class ThreadError(NamedTuple):
    """An exception, without the frames and variables that it keeps alive."""

    text: str
    """A phrase about the thread, such as "is handling KeyError: 'x'"."""
    locations: list[Location]
    """Its traceback, with the innermost frame first."""


_thread_deaths: list[ThreadError] = []
"""The last uncaught exception of a thread, if there was one."""


def record_thread_deaths() -> None:
    """Remember from now on an exception that ends a thread. It is still printed as before."""
    previous_hook = threading.excepthook

    def record_and_print(death: threading.ExceptHookArgs) -> None:
        if isinstance(death.exc_value, Exception) and death.thread is not None:
            phrase = f"has lost its thread {death.thread.name} to"
            _thread_deaths[:] = [_describe_error(phrase, death.exc_value)]
        previous_hook(death)

    threading.excepthook = record_and_print


def find_thread_errors() -> dict[int, ThreadError]:
    """Return each thread's error by its `get_ident()`. A dead thread's goes to the main one."""
    errors = {}
    if _thread_deaths:
        errors[threading.main_thread().ident or 0] = _thread_deaths[0]
    for thread, error in get_handled_errors().items():
        if not isinstance(error, _CONTROL_FLOW_ERRORS):
            errors[thread] = _describe_error("is handling", error)
    return errors


def _describe_error(phrase: str, error: BaseException) -> ThreadError:
    text = type(error).__name__
    # The text of any other argument could block, as that of a tensor waits for its GPU.
    message = ", ".join(str(part) for part in error.args if type(part) in (str, int))
    if message.strip():
        text += f": {message.strip().splitlines()[0]}"
    locations = [
        (frame.f_code.co_filename, line or 0, frame.f_code.co_name)
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]
    return ThreadError(f"{phrase} {text[:_MAX_TEXT_LENGTH]}", locations[::-1])
