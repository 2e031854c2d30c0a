"""Define `RemoteFunction`, which `@ray.remote` makes of a user's function."""

from __future__ import annotations

import copy
import functools
import inspect
import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

from runtime.as_ray import placement, session
from runtime.as_ray.calling.results import create_results
from runtime.as_ray.object_ref import unwrap_arguments
from runtime.as_ray.options import TASK_OPTIONS, override_options
from runtime.as_ray.refusals import refuse
from runtime.as_ray.separate_arguments import separate_arguments
from runtime.as_ray.signatures import CallSignature
from runtime.as_ray.task_functions import FunctionStore, StoredFunction
from runtime.as_ray.tasks.task_runner import TaskHeader
from runtime.as_ray.tasks.task_scheduler import SubmittedTask, get_scheduler
from runtime.calls import sharing, submit
from runtime.calls.outgoing import CallOptions
from runtime.calls.references.arguments import list_direct_futures
from runtime.control.membership.records import ACCELERATOR
from runtime.errors import MisuseError

_DEFAULT_MAX_RETRIES = 3
_CALL_OPTIONS = CallOptions(raw=True, blocks=False, fails_program_at_exit=False)

_task_numbers = itertools.count(1)


class RemoteFunction:
    """A function whose calls are tasks, which run in other processes."""

    def __init__(self, function: Callable[..., Any], options: Mapping[str, Any]) -> None:
        functools.update_wrapper(self, function, updated=())
        self._function = function
        self._store = FunctionStore()
        self._function_name = getattr(function, "__name__", type(function).__name__)
        self._default_options = _copy_options(options)
        self._signature = CallSignature.from_function(function, skips_first=False)
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise ValueError(
                f"the task {self._function_name}() cannot be an 'async def': call it with "
                "asyncio.run() in a plain function, or make it a method of an actor"
            )

    def remote(self, /, *args: Any, **kwargs: Any) -> Any:
        """Start a task without waiting, and return a reference to its result.

        Raise `TypeError` for arguments that do not fit the function, or that cannot be pickled.
        """
        options = self._default_options
        self._signature.check(self._function_name, args, kwargs)
        runtime_env = session.ensure_started().settings.runtime_env
        runtime_env = runtime_env.merge(options.get("runtime_env"))
        place = placement.choose_place(options, default_cpus=1)

        name = options.get("name", self._function_name)
        is_generator = inspect.isgeneratorfunction(self._function)
        results = create_results(name, options.get("num_returns"), is_generator=is_generator)
        function = self._store_function()
        assigned = placement.list_assigned_amounts(place, options)
        header = TaskHeader(next(_task_numbers), name, function.reference, assigned)
        args, kwargs = separate_arguments(self._function_name, args, kwargs)
        args, kwargs = unwrap_arguments(args, kwargs)  # type: ignore[assignment]
        if is_generator:
            call = self._prepare_call("run_generator", [header, *args], kwargs)
        elif results.travels_as_stream:
            count = options["num_returns"]
            call = self._prepare_call("run_and_split", [header, count, *args], kwargs)
        else:
            call = self._prepare_call("run", [header, *args], kwargs)

        max_retries = options.get("max_retries", _DEFAULT_MAX_RETRIES)
        # By default, a worker exits after one task if that task needs a GPU. Only the end of its
        # process is sure to free the GPU's memory.
        default_max_calls = 1 if ACCELERATOR in place.needs else 0
        task = SubmittedTask(
            number=header.number,
            function=function,
            call=call,
            results=results,
            arguments_ready=sharing.when_ready(list_direct_futures(args, kwargs)),
            place=place,
            runtime_env=runtime_env.to_dict(),
            retries_left=math.inf if max_retries == -1 else max_retries,
            retried_errors=_read_retried_errors(options.get("retry_exceptions", False)),
            max_calls=options.get("max_calls", default_max_calls),
        )
        references = results.hand_out()
        get_scheduler().submit(task)
        return references

    def options(self, **given: Any) -> RemoteFunction:
        """Return the same function, with these options in place of the decorator's."""
        if given.pop("max_calls", None) is not None:
            raise ValueError(
                "Setting 'max_calls' is not supported in '.options()': give it to @ray.remote"
            )
        options = override_options(self._default_options, given, TASK_OPTIONS, "a task")
        # Copy shallowly, so that both objects share one stored copy of the function.
        variant = copy.copy(self)
        variant._default_options = _copy_options(options)
        return variant

    def bind(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        """Refuse to build a graph of calls."""
        refuse(f"{self._function_name}.bind()", "pass the result of .remote() to the next call")

    def __call__(self, /, *args: Any, **kwargs: Any) -> NoReturn:
        name = self._function_name
        raise TypeError(f"a remote function cannot be called directly: write {name}.remote()")

    def _store_function(self) -> StoredFunction:
        try:
            return self._store.store_once(self._function)
        except MisuseError as error:
            raise TypeError(f"{self._function_name}(): {error}") from error

    def _prepare_call(
        self, method: str, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> submit.PreparedCall:
        """Copy the arguments for a method of `TaskRunner`, in whichever worker."""
        endpoint = session.ensure_started().endpoint
        try:
            return submit.prepare_call(endpoint, (), method, args, kwargs, _CALL_OPTIONS)
        except MisuseError as error:
            raise TypeError(f"{self._function_name}(): {error}") from error


def _read_retried_errors(option: bool | Sequence[type[Exception]]) -> tuple[type[Exception], ...]:
    """Return the classes that a checked `retry_exceptions` stands for."""
    if isinstance(option, bool):
        return (Exception,) if option else ()
    return tuple(option)


def _copy_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Copy `options`. As in Ray, a later change to their `runtime_env` does not reach a task."""
    copied = dict(options)
    if "runtime_env" in copied:
        copied["runtime_env"] = copy.deepcopy(copied["runtime_env"])
    return copied
