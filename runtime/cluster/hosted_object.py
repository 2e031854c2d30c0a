"""Run calls on the user's object, and keep track of those that are running.

The object belongs to a group's worker, or to an actor of a program that is written for Ray.
"""

from __future__ import annotations

import asyncio
import contextvars
import functools
import inspect
import threading
import time
import traceback
import types
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator, Mapping
from contextlib import aclosing, closing, contextmanager
from typing import Any, NamedTuple

from runtime.base.executors import DaemonExecutor
from runtime.base.threads import ElasticThreadPool
from runtime.calls import user_loop
from runtime.calls.handler_context import current_handler
from runtime.calls.method import copy_rpc_options, find_generator_function, is_generator_function
from runtime.cluster import usage
from runtime.errors import Closed
from runtime.worker.watcher import frames

_POLL_INTERVAL_S = 0.01
_END_OF_STREAM = object()

_finalized_objects: list[Any] = []
"""Objects whose `__del__` has been called. They are kept, so that Python does not call it again."""


class RunningCall(NamedTuple):
    """A call that runs, or a generator that is making an item. They sort by their start."""

    started_at: float
    method: str
    thread_id: int
    is_stream: bool

    def extract_user_frames(self) -> list[traceback.FrameSummary]:
        """Return the call's current stack, from the user's method on.

        An async call has none while its event loop is idle.
        """
        user_frames: list[traceback.FrameSummary] = []
        for file, line, function in frames.locate_threads().get(self.thread_id, []):
            if file == __file__:
                return user_frames[::-1]
            user_frames.append(traceback.FrameSummary(file, line, function, lookup_line=False))
        return []


class SharedLimit:
    """One bound for the calls of all methods of an object, which then run side by side.

    Sync methods run on threads if `uses_threads` is true, and else on the user loop.
    """

    def __init__(self, max_running: int, *, uses_threads: bool) -> None:
        self.slots = asyncio.Semaphore(max_running)
        self._executor = None
        if uses_threads:
            self._executor = DaemonExecutor(ElasticThreadPool("methods", limit=max_running).submit)

    async def run(self, function: Callable[[], Any]) -> Any:
        """Call a sync function, on a thread or right here on the user loop."""
        if self._executor is None:
            return function()
        context = contextvars.copy_context()
        return await asyncio.wrap_future(self._executor.submit(context.run, function))


class HostedObject:
    """The user's object, and the handlers that call its methods."""

    def __init__(
        self,
        instance: Any,
        *,
        reports_memory: bool = False,
        limit: SharedLimit | None = None,
        added_methods: Mapping[str, Callable[..., Any]] | None = None,
        on_error: Callable[[str, BaseException], None] | None = None,
    ) -> None:
        """Take over an object that has just been constructed.

        Without a `limit`, sync methods run one at a time on the main thread. `added_methods` are
        functions that are called as if they were methods of the object. `on_error` gets the name
        and the error of each method that fails, and may raise another error in its place.
        """
        self._instance = instance
        self._reports_memory = reports_memory
        self._limit = limit
        self._added_methods = added_methods or {}
        self._on_error = on_error
        self._running_calls: dict[object, RunningCall] = {}
        self._context_variables: dict[contextvars.ContextVar[Any], Any] = {}
        """The context variables as the constructor, or the last sync method, has left them."""
        self._save_context_variables()

    def list_public_methods(self) -> list[str]:
        """Return the names of the object's public callables, without running any property."""
        names = []
        for name in dir(self._instance):
            if name.startswith("_"):
                continue
            attribute = inspect.getattr_static(self._instance, name, None)
            if callable(attribute) or isinstance(attribute, classmethod | functools.partialmethod):
                names.append(name)
        return names

    def make_handler(
        self, name: str, *, unwraps_async: bool = True, unwraps_generator: bool = False
    ) -> Callable[..., Any]:
        """Make a handler of the same kind as the method `name`: sync, async or a generator.

        It looks the name up at each call and keeps nothing, so the user may replace or delete a
        callable attribute such as a model. With `unwraps_async`, an `async def` under a sync
        decorator counts as async. `unwraps_generator` does the same for a generator.
        """
        method = self._get_method(name)
        if unwraps_generator:
            method = find_generator_function(method) or method
        undecorated = method
        if unwraps_async:
            undecorated = inspect.unwrap(method, stop=inspect.iscoroutinefunction)
        is_generator = is_generator_function(method)
        handler: Callable[..., Any]
        if self._limit is not None:
            handler = self._iterate_within_limit if is_generator else self._call_within_limit
            return functools.partial(handler, self._limit, name)
        if inspect.isgeneratorfunction(method):
            handler = self._iterate_generator
        elif inspect.isasyncgenfunction(method):
            handler = self._iterate_async_generator
        elif inspect.iscoroutinefunction(undecorated):
            handler = self._call_async_method
        else:
            handler = self._call_sync_method
        return copy_rpc_options(method, functools.partial(handler, name))

    def find_oldest_call(self) -> RunningCall | None:
        """Return the call that has been running for longest. Any thread may ask."""
        return min(self._running_calls.copy().values(), default=None)

    def close(self) -> None:
        """Wait for the async calls that still run, and then finalize the object."""
        while any(not call.is_stream for call in self._running_calls.copy().values()):
            time.sleep(_POLL_INTERVAL_S)
        instance = self._instance
        self._instance = None
        # A stream, a task or a global may still refer to the object, and the process ends without
        # collecting it.
        if hasattr(type(instance), "__del__"):
            _finalized_objects.append(instance)
            instance.__del__()

    def _get_method(self, name: str) -> Any:
        if self._instance is None:
            raise Closed(f"{name}() was called while its worker was shutting down")
        if name in self._added_methods:
            return types.MethodType(self._added_methods[name], self._instance)
        method = getattr(self._instance, name)
        if callable(method) and not inspect.isroutine(method):  # It is a model, for example.
            return method.__call__
        return method

    # -- the four kinds of handler ------------------------------------------------------------

    def _call_sync_method(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call a sync method."""
        self._restore_context_variables()
        with self._track_call(name):
            try:
                result = self._get_method(name)(*args, **kwargs)
            finally:
                self._save_context_variables()
            if inspect.iscoroutine(result):  # The attribute has been replaced by an async one.
                return user_loop.get().run_until_complete(result)
            return result

    async def _call_async_method(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        """Call an async method, which may lie under a sync decorator."""
        self._restore_context_variables()
        with self._track_call(name):
            method = self._get_method(name)
            if inspect.iscoroutinefunction(method):
                return await method(*args, **kwargs)
            # The decorator's wrapper either returns the coroutine, or runs it to its end.
            result = await asyncio.to_thread(method, *args, **kwargs)
            if inspect.isawaitable(result):
                return await result
            return result

    def _iterate_generator(self, name: str, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        """Yield the items of a generator method. It counts as running only while it makes one."""
        self._restore_context_variables()
        with closing(self._get_method(name)(*args, **kwargs)) as items:
            while True:
                with self._track_call(name, is_stream=True):
                    item = next(items, _END_OF_STREAM)
                if item is _END_OF_STREAM:
                    return
                yield item

    async def _iterate_async_generator(
        self, name: str, /, *args: Any, **kwargs: Any
    ) -> AsyncGenerator[Any, None]:
        """Yield the items of an async generator method, as `_iterate_generator` does."""
        self._restore_context_variables()
        async with aclosing(self._get_method(name)(*args, **kwargs)) as items:
            while True:
                with self._track_call(name, is_stream=True):
                    item = await anext(items, _END_OF_STREAM)
                if item is _END_OF_STREAM:
                    return
                yield item

    # -- the two kinds of handler of an object with a `SharedLimit` ---------------------------

    async def _call_within_limit(
        self, limit: SharedLimit, name: str, /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call a sync or async method as soon as a slot is free."""

        def call() -> Any:
            with self._track_call(name):
                return self._get_method(name)(*args, **kwargs)

        async with limit.slots:
            self._restore_context_variables()
            result = await limit.run(call)
            if not inspect.iscoroutine(result):
                return result
            with self._track_call(name):
                return await result

    async def _iterate_within_limit(
        self, limit: SharedLimit, name: str, /, *args: Any, **kwargs: Any
    ) -> AsyncIterator[Any]:
        """Yield the items of a sync or async generator method, which holds a slot to its end."""
        async with limit.slots:
            if inspect.isasyncgenfunction(find_generator_function(self._get_method(name))):
                async with aclosing(self._iterate_async_generator(name, *args, **kwargs)) as items:
                    async for item in items:
                        yield item
                return
            # This is not closed here, since a thread may still be in it after a cancellation.
            generator = self._iterate_generator(name, *args, **kwargs)
            make_item = functools.partial(next, generator, _END_OF_STREAM)
            while (item := await limit.run(make_item)) is not _END_OF_STREAM:
                yield item

    # -- around each call ---------------------------------------------------------------------

    def _save_context_variables(self) -> None:
        """Save the main thread's context variables, such as the one that `numpy.seterr` sets."""
        if threading.current_thread() is threading.main_thread():
            variables = dict(contextvars.copy_context())
            variables.pop(current_handler, None)
            self._context_variables = variables

    def _restore_context_variables(self) -> None:
        """Set the saved variables for this call, since each begins in a context of its own."""
        for variable, value in self._context_variables.items():
            variable.set(value)

    @contextmanager
    def _track_call(self, name: str, *, is_stream: bool = False) -> Iterator[None]:
        """Count the block as a running call of the method `name`."""
        key = object()
        thread_id = threading.get_ident()
        self._running_calls[key] = RunningCall(time.monotonic(), name, thread_id, is_stream)
        try:
            yield
        except BaseException as error:
            if self._on_error is not None:
                self._on_error(name, error)
            raise
        finally:
            del self._running_calls[key]
            if self._reports_memory and not is_stream:
                usage.report_memory()
