"""Carry an error of the user's code to its caller, and turn the runtime's errors into Ray's."""

from __future__ import annotations

import copy
import os
import traceback
from typing import Any

from runtime.as_ray import exceptions
from runtime.as_ray.actor_id import ActorId
from runtime.base.user_program.program import PACKAGE_FOLDER
from runtime.calls import context
from runtime.errors import (
    Closed,
    MisuseError,
    PeerLostError,
    RemoteError,
    ValueLostError,
    WireError,
)
from runtime.job import format_actor_name
from runtime.wire import codec
from runtime.wire.remote import create_without_constructor, pickle_part
from runtime.wire.value_format import USER_CODE_ERRORS
from runtime.worker.error_report import LOST_WORKER

_CANCELLED_TYPE_NAMES = (
    "concurrent.futures._base.CancelledError",
    "asyncio.exceptions.CancelledError",
)
"""The `RemoteError.type_name` of a call that has met a cancellation in the called process."""


class UserCodeFailure(Exception):
    """Wraps an error of the user's code, in the process of an actor or a task.

    An error may fail to be pickled or rebuilt. So it travels twice: whole, and in parts that need
    no constructor. Both stay pickled at the caller, so that each read gets an error of its own.
    """

    def __init__(
        self, function_name: str, error: BaseException, task: tuple[str, int] | None = None
    ) -> None:
        super().__init__(f"{function_name}() raised {_summarize(error)}")
        self.function_name = function_name
        self.task = task
        """If a task has raised it, the name of its worker and its number."""
        self.traceback_text = format_traceback(function_name, error)
        if isinstance(error, exceptions.RayTaskError):  # The error comes from a nested call.
            error = error.cause
        self.original_class = type(error)
        self.pickled_original = pickle_part(error)
        self.pickled_args = pickle_part(error.args)
        self.pickled_attributes = pickle_part(vars(error))

    def get_original_class(self) -> type[BaseException]:
        """Return the class of the user's error, or `RayError` if that has not arrived."""
        kind: type[BaseException] = vars(self).get("original_class", exceptions.RayError)
        return kind

    def restore_original(self) -> BaseException:
        """Return a new copy of the user's error, from what has arrived of it."""
        original = _unpickle(self.pickled_original, None)
        if isinstance(original, BaseException):
            return original
        if "original_class" not in vars(self):
            return exceptions.RayError(self.traceback_text)
        args = _unpickle(self.pickled_args, ())
        try:
            rebuilt: BaseException = create_without_constructor(self.original_class, args)
        except USER_CODE_ERRORS:  # A compiled class, such as pydantic's, may need other arguments.
            return exceptions.RayError(self.traceback_text)
        vars(rebuilt).update(_unpickle(self.pickled_attributes, {}))
        return rebuilt


def _unpickle(pickled: list[Any] | None, default: Any) -> Any:
    """Return a new copy of a pickled value, or `default` if it cannot be rebuilt here."""
    if pickled is None:
        return default
    body, buffers = pickled
    try:
        return codec.decode(body, [bytearray(buffer) for buffer in buffers])
    except WireError:
        return default


def format_traceback(function_name: str, error: BaseException) -> str:
    """Format the traceback of `error` from the user's code on, below a line that names the call."""
    frames = error.__traceback__
    while frames is not None and _is_runtime_frame(frames.tb_frame.f_code.co_filename):
        frames = frames.tb_next
    lines = traceback.format_exception(type(error), error, frames)
    place = f"{os.environ.get('RUNTIME_ACTOR')} on {os.environ.get('RUNTIME_HOST')}"
    # Put the error into the first line, because the error summary of a failed job shows that line
    # as the cause.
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
        cause = error.restore_original()
        task_error = exceptions.RayTaskError(error.function_name, error.traceback_text, cause)
        if LOST_WORKER in vars(cause):
            vars(task_error)[LOST_WORKER] = vars(cause)[LOST_WORKER]
        return task_error.as_instanceof_cause()
    if isinstance(error, exceptions.RayError):
        return copy.deepcopy(error)
    if isinstance(error, ValueLostError):
        lost = exceptions.OwnerDiedError(reference_id, error.owner)
        lost.add_note(error.reason)
        return lost
    if isinstance(error, PeerLostError):
        died = exceptions.ActorDiedError(_describe_death(error))
        identity = context.get_identity()
        if error.role and identity is not None:
            died.actor_id = ActorId(identity.job_id, error.role).hex()
        note_lost_worker(died, error)
        return died
    if isinstance(error, RemoteError) and error.type_name in _CANCELLED_TYPE_NAMES:
        return make_cancellation_error()
    if isinstance(error, MisuseError):  # A result cannot be pickled, for example.
        return exceptions.RayTaskError("", str(error), TypeError(str(error))).as_instanceof_cause()
    if isinstance(error, Closed):
        return exceptions.RayError(f"the job has ended before the value came: {error}")
    return exceptions.RayError(str(error))


def note_lost_worker(error: exceptions.RayError, loss: BaseException | None) -> None:
    """Let `error` name the worker of `loss`, so that a failed job's box can begin with that one."""
    if isinstance(loss, PeerLostError) and loss.role:
        vars(error)[LOST_WORKER] = format_actor_name(loss.role, loss.rank)


def _describe_death(error: PeerLostError) -> str:
    if not error.role or not error.cause:
        return error.reason
    place = f" on {error.host}" if error.host else ""
    return f"the actor {error.role} has died{place}: {error.cause}"


def make_cancellation_error() -> exceptions.RayError:
    """Return a `TaskCancelledError` that is a `RayTaskError`, as Ray's is once a call has begun."""
    cause = exceptions.TaskCancelledError()
    return exceptions.RayTaskError("", str(cause), cause).as_instanceof_cause()
