"""Carry an error of the user's code to its caller, and turn the runtime's errors into Ray's."""

from __future__ import annotations

import copy
import os
import traceback
from typing import Any

from runtime.as_ray import exceptions
from runtime.base.program import PACKAGE_FOLDER
from runtime.errors import Closed, MisuseError, PeerLostError, RemoteError, ValueLostError

_CANCELLED_TYPE_NAMES = (
    "concurrent.futures._base.CancelledError",
    "asyncio.exceptions.CancelledError",
)
"""The `RemoteError.type_name` of a call that has met a cancellation in the called process."""


class UserCodeFailure(Exception):
    """Wraps an error of the user's code, in the process of an actor or a task.

    The runtime sends each attribute of an error by itself, and leaves out those that cannot be
    rebuilt. So the user's error travels twice: pickled, and in parts that need no constructor.
    """

    def __init__(self, function_name: str, error: BaseException) -> None:
        super().__init__(f"{function_name}() raised {_summarize(error)}")
        self.function_name = function_name
        self.traceback_text = format_traceback(function_name, error)
        if isinstance(error, exceptions.RayTaskError):  # It comes from a nested call.
            error = error.cause
        self.original = error
        self.original_class = type(error)
        self.original_args = error.args
        self.original_attributes = vars(error)


def format_traceback(function_name: str, error: BaseException) -> str:
    """Format the traceback of `error` from the user's code on, below a line that names the call."""
    frames = error.__traceback__
    while frames is not None and _is_runtime_frame(frames.tb_frame.f_code.co_filename):
        frames = frames.tb_next
    lines = traceback.format_exception(type(error), error, frames)
    place = f"{os.environ.get('RUNTIME_ACTOR')} on {os.environ.get('RUNTIME_HOST')}"
    # The last screen of a failed job shows the first line as the cause, so that names the error.
    headline = f"{function_name}() failed in {place} (pid {os.getpid()}): {_summarize(error)}"
    return f"{headline}\n{''.join(lines)}"


def _summarize(error: BaseException) -> str:
    """Return the class of `error` and the first line of its text."""
    return traceback.format_exception_only(error)[0].partition("\n")[0]


def _is_runtime_frame(file: str) -> bool:
    return file.startswith(PACKAGE_FOLDER) or os.path.basename(file) == "contextlib.py"


def translate(error: BaseException, reference_id: str) -> exceptions.RayError:
    """Return a new error of `ray` for what the future `reference_id` has failed with.

    No error of the runtime gets through: a `PeerLostError` is a `ConnectionError`, by which Ray's
    users mean that there is no cluster.
    """
    if isinstance(error, UserCodeFailure):
        cause = _restore_original(vars(error))
        task_error = exceptions.RayTaskError(error.function_name, error.traceback_text, cause)
        return task_error.as_instanceof_cause()
    if isinstance(error, exceptions.RayError):
        return copy.copy(error)
    if isinstance(error, ValueLostError):
        lost = exceptions.OwnerDiedError(reference_id, error.owner)
        lost.add_note(error.reason)
        return lost
    if isinstance(error, PeerLostError):
        return exceptions.ActorDiedError(_describe_death(error))
    if isinstance(error, RemoteError) and error.type_name in _CANCELLED_TYPE_NAMES:
        return exceptions.TaskCancelledError()
    if isinstance(error, MisuseError):  # A result cannot be pickled, for example.
        return exceptions.RayTaskError("", str(error), TypeError(str(error))).as_instanceof_cause()
    if isinstance(error, Closed):
        return exceptions.RayError(f"the job has ended before the value came: {error}")
    return exceptions.RayError(str(error))


def _describe_death(error: PeerLostError) -> str:
    if not error.role or not error.cause:
        return error.reason
    place = f" on {error.host}" if error.host else ""
    return f"the actor {error.role} has died{place}: {error.cause}"


def _restore_original(arrived: dict[str, Any]) -> BaseException:
    """Return the user's error from those attributes of a `UserCodeFailure` that have arrived."""
    original: BaseException | None = arrived.get("original")
    if isinstance(original, BaseException):
        return original
    if "original_class" not in arrived:
        return exceptions.RayError(arrived["traceback_text"])
    args = arrived.get("original_args", ())
    rebuilt: BaseException = exceptions.create_without_constructor(arrived["original_class"], args)
    vars(rebuilt).update(arrived.get("original_attributes", {}))
    return rebuilt
