"""Find the exceptions that may explain a hang: those being handled, and those that ended some work.

Nothing has printed an exception whose `finally` is stuck. A thread that has died leaves no stack,
though the main thread may wait for it for ever. A caller may never read the error of its call,
because it waits for what that call should have done. And asyncio prints nothing of a failed task
as long as the program refers to it.
"""

from __future__ import annotations

import os
import sys
import threading
import time
import traceback
from collections.abc import Iterable
from typing import Any, NamedTuple

from runtime.base.user_program.user_code import is_user_file

_MAX_TEXT_LENGTH = 120
_ANNOUNCEMENT_S = 4.0
"""The pulse has room for one thread's death. Each stays there so long that the agent reads it."""
_CONTROL_FLOW_ERRORS = (StopIteration, StopAsyncIteration, GeneratorExit)


class ThreadError(NamedTuple):
    """An exception, without the frames and variables that it keeps alive."""

    text: str
    """A phrase about the thread, such as "is handling KeyError: 'x'"."""
    locations: list[tuple[str, int, str]]
    """The files, lines and functions of its traceback, with the innermost first."""


_thread_deaths: dict[str, ThreadError] = {}
"""The exceptions that have ended threads: the first for each place, such as "train.py:12"."""
_announced_at: dict[str, float] = {}
"""When the death at each place was first put into the pulse."""
_failed_calls: dict[int, ThreadError] = {}
"""The last error of a handler, under the number of calls that had been served with it."""


def record_thread_deaths() -> None:
    """Remember from now on an exception that ends a thread. It is still printed as before."""
    previous_hook = threading.excepthook

    def record_and_print(death: threading.ExceptHookArgs) -> None:
        if isinstance(death.exc_value, Exception) and death.thread is not None:
            error = _describe_error(f"has lost its thread {death.thread.name} to", death.exc_value)
            _thread_deaths.setdefault(_find_place(error), error)
        previous_hook(death)

    threading.excepthook = record_and_print


def announce_thread_death() -> str:
    """Describe the deaths of threads in turn, and stay with the last. Return "" if none died."""
    now = time.monotonic()
    description = ""
    for place, error in _thread_deaths.copy().items():
        description = f"{error.text}, raised at {place}"
        if now < _announced_at.setdefault(place, now) + _ANNOUNCEMENT_S:
            break
    return description


def record_failed_call(method: str, error: BaseException, calls_served: int) -> None:
    """Remember the error of the call that has just been served, until the next one is."""
    is_ours = type(error).__module__.startswith("runtime.")
    if is_ours and error.__suppress_context__ and error.__context__ is not None:
        # Report the original error. Ours only wraps it for the caller, as with an actor's error.
        error = error.__context__
    _failed_calls.clear()
    phrase = f"has failed in its last call, {method}(), with"
    _failed_calls[calls_served] = _describe_error(phrase, error)


def find_thread_errors(calls_served: int, tasks: Iterable[Any]) -> dict[int, ThreadError]:
    """Return each thread's error by its `get_ident()`. That of ended work goes to the main one."""
    errors = {}
    main_thread = threading.main_thread().ident or 0
    if failed_call := _failed_calls.get(calls_served):
        errors[main_thread] = failed_call
    for task in tasks:
        # `_log_traceback` is set while nobody has retrieved a failed task's error. Read the private
        # attributes, since `task.exception()` would clear the flag, and asyncio would never log the
        # error.
        if getattr(task, "_log_traceback", False):
            phrase = f"has lost its task {task.get_name()} to"
            errors[main_thread] = _describe_error(phrase, task._exception)
    for death in _thread_deaths.copy().values():
        errors[main_thread] = death
    for thread, error in sys._current_exceptions().items():
        if error is not None and not isinstance(error, _CONTROL_FLOW_ERRORS):
            errors[thread] = _describe_error("is handling", error)
    return errors


def _find_place(error: ThreadError) -> str:
    """Return the innermost line of the user's code in a traceback, or else its innermost line."""
    in_user_code = [location for location in error.locations if is_user_file(location[0])]
    file, line, _ = (in_user_code or error.locations)[0]
    return f"{os.path.basename(file)}:{line}"


def _describe_error(phrase: str, error: BaseException) -> ThreadError:
    text = type(error).__name__
    # Show only the arguments that are strings or integers. Formatting another type could block: a
    # tensor, for example, waits for its GPU.
    message = ", ".join(str(part) for part in error.args if type(part) in (str, int))
    if message.strip():
        text += f": {message.strip().splitlines()[0]}"
    locations = [
        (frame.f_code.co_filename, max(line or 0, 0), frame.f_code.co_name)
        for frame, line in traceback.walk_tb(error.__traceback__)
    ]
    return ThreadError(f"{phrase} {text[:_MAX_TEXT_LENGTH]}", locations[::-1])
