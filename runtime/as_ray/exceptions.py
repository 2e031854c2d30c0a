"""Define the errors of `ray.exceptions`, with the parameters that programs give to them.

Some are never raised here, such as those about Ray's object store. Programs name them in their
`except` clauses all the same. `failures.py` turns the runtime's errors into these.
"""

from __future__ import annotations

import functools
from typing import Any

from runtime.wire.remote import create_without_constructor


class RayError(Exception):
    """The base of all errors of `ray`."""

    def __reduce__(self) -> tuple[Any, ...]:
        # Unpickle without calling the constructor, whose parameters differ from what is in `args`.
        # Keep `create_without_constructor` importable from this module, since older pickles look
        # for it here.
        return create_without_constructor, (type(self), self.args), vars(self)


# -- errors of the user's own code ---------------------------------------------------------------


class RayTaskError(RayError):
    """A task or an actor's method has raised `cause`. The text is its traceback."""

    def __init__(
        self, function_name: str, traceback_str: str, cause: BaseException, **details: Any
    ) -> None:
        super().__init__(function_name, traceback_str, cause)
        self.function_name = function_name
        self.traceback_str = traceback_str
        self.cause = cause
        vars(self).update(details)

    def __str__(self) -> str:
        return self.traceback_str.strip()

    def as_instanceof_cause(self) -> RayTaskError:
        """Return this error as one that is also of its cause's class, if that can be subclassed."""
        cause = self.cause
        if isinstance(self, type(cause)):
            return self
        args = cause.args
        if isinstance(cause, BaseExceptionGroup):
            args = (cause.message, cause.exceptions)
        try:
            combined_class = _combine_with_task_error(type(cause))  # type: ignore[arg-type]
            combined: RayTaskError = create_without_constructor(combined_class, args)
            combined.args = (cause,)
        except Exception:  # noqa: BLE001 - this runs the user's class, which may refuse in any way
            return self
        vars(combined).update(vars(self))
        return combined


@functools.lru_cache(maxsize=512)
def _combine_with_task_error(kind: type[BaseException]) -> type[RayTaskError]:
    """Return a subclass of `RayTaskError` and `kind`, which has the attributes of its cause."""

    def get_attribute_of_cause(self: RayTaskError, name: str) -> Any:
        return getattr(vars(self).get("cause"), name)

    def reduce(self: RayTaskError) -> tuple[Any, ...]:
        plain = RayTaskError(self.function_name, self.traceback_str, self.cause)
        return RayTaskError.as_instanceof_cause, (plain,)

    namespace = {"__getattr__": get_attribute_of_cause, "__reduce__": reduce}
    return type(f"RayTaskError({kind.__name__})", (RayTaskError, kind), namespace)


class TaskCancelledError(RayError):
    """The call was given up with `ray.cancel`."""

    def __init__(self, task_id: Any = None, error_message: str | None = None) -> None:
        super().__init__(error_message or "the call was cancelled")
        self.task_id = task_id
        self.error_message = error_message


class GetTimeoutError(RayError, TimeoutError):
    """`ray.get` has waited for as long as it was allowed. The call goes on."""


# -- lost processes ------------------------------------------------------------------------------


class RayActorError(RayError):
    """An actor could not answer a call."""

    def __init__(
        self,
        actor_id: str | None = None,
        error_msg: str = "the actor has died before it could answer",
        actor_init_failed: bool = False,
        preempted: bool = False,
    ) -> None:
        super().__init__(error_msg)
        self.actor_id = actor_id
        self.error_msg = error_msg
        self.actor_init_failed = actor_init_failed
        self.preempted = preempted


class ActorDiedError(RayActorError):
    """An actor has died, was killed, or has failed in its constructor."""

    def __init__(self, cause: object = None) -> None:
        if cause is None:
            super().__init__()
        else:
            super().__init__(error_msg=str(cause))


class ActorUnavailableError(RayActorError):
    """An actor cannot be reached for the moment."""

    def __init__(self, error_message: str = "", actor_id: bytes | None = None) -> None:
        id_as_text = None if actor_id is None else actor_id.hex()
        super().__init__(id_as_text, f"the actor is unavailable: {error_message}")


class WorkerCrashedError(RayError):
    """The process of a task has died, and the task has no retries left."""


# -- lost values ---------------------------------------------------------------------------------


class ObjectLostError(RayError):
    """The value of a reference is gone."""

    def __init__(
        self, object_ref_hex: str = "", owner_address: Any = None, call_site: str = ""
    ) -> None:
        super().__init__(f"the value of ObjectRef({object_ref_hex}) is lost")
        self.object_ref_hex = object_ref_hex
        self.owner_address = owner_address
        self.call_site = call_site


class OwnerDiedError(ObjectLostError):
    """The process that has made a reference, by `put` or by a call, has ended."""


# -- errors of Ray's own machinery, which programs name although most are never raised here -------


class _MachineryError(RayError):
    """An error that takes any arguments, and keeps the keywords as its attributes."""

    def __init__(self, *args: Any, **details: Any) -> None:
        Exception.__init__(self, *args, *details.values())
        vars(self).update(details)


class ObjectFetchTimedOutError(_MachineryError, ObjectLostError):
    """In Ray, a value could not be fetched from another node in time."""


class ObjectReconstructionFailedError(_MachineryError, ObjectLostError):
    """In Ray, a lost value could not be computed again."""


class RaySystemError(_MachineryError):
    """A value has arrived, but cannot be unpickled."""


class NodeDiedError(_MachineryError):
    """In Ray, the node of a task was lost."""


class OutOfMemoryError(_MachineryError):
    """In Ray, a task was killed because its node ran out of memory."""


class LocalRayletDiedError(_MachineryError):
    """In Ray, the daemon of the caller's node has died."""


class ObjectStoreFullError(_MachineryError):
    """In Ray, a value does not fit into the object store."""


class RuntimeEnvSetupError(_MachineryError):
    """In Ray, the packages of a `runtime_env` could not be installed."""


class ActorUnschedulableError(_MachineryError):
    """In Ray, an actor is bound to a node that cannot take it."""


class TaskUnschedulableError(_MachineryError):
    """In Ray, a task is bound to a node that cannot take it."""


class TaskPlacementGroupRemoved(TaskUnschedulableError):
    """The placement group whose `ready()` was awaited has been removed."""


class RpcError(_MachineryError):
    """In Ray, a request to one of its servers has failed."""
