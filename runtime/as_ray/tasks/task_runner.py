"""Run tasks in a worker. The worker is an actor, and `TaskRunner` is its class."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from functools import partial
from typing import Any, NamedTuple

from runtime.api.temporary_roles import release_needs
from runtime.as_ray import session
from runtime.as_ray.calling.results import split_result
from runtime.as_ray.failures import UserCodeFailure
from runtime.as_ray.task_functions import fetch_function
from runtime.base import waits
from runtime.base.concurrency.threads import run_on_thread
from runtime.calls.discovery.directory import get_actor_name
from runtime.calls.loops import peer_loop
from runtime.calls.method import RESERVED_PREFIX, is_internal
from runtime.calls.references.counting import Reference
from runtime.calls.serving.stream_producer import NEXT_ITEMS_METHOD
from runtime.control.membership.records import ACCELERATOR
from runtime.plan.devices import MASK_VARIABLE

INTERRUPT_METHOD = "interrupt"
LEAVE_GROUP_METHOD = "leave_group_if_needed"
RETIRE_METHOD = "retire"
WAIT_UNTIL_BLOCKED_METHOD = RESERVED_PREFIX + "ray_wait_until_blocked"
"""With this prefix, the open call does not show as one of the user's."""

BLOCKED_CHECK_INTERVAL_S = 0.25
"""A task that runs is checked so often for whether it uses its CPUs."""

_INTERRUPT_SIGNAL = signal.SIGRTMIN
"""Unlike SIGINT, this signal has no other meaning, and libraries leave its handler alone."""
_RETIREMENT_POLL_INTERVAL_S = 0.1
_RELEASE_DELAY_S = 0.5
"""A retired worker that is still needed after this time gives its devices back, and lives on."""
_END_OF_STREAM = object()


class TaskHeader(NamedTuple):
    """The description of a task that goes to its worker, ahead of the arguments."""

    number: int
    """It tells the tasks of one calling process apart."""
    name: str
    function: Reference
    """The reference to the function's copy, for `fetch_function`."""
    needs: Mapping[str, float]


class TaskRunner:
    """Runs one task at a time, on the main thread of its process."""

    def __init__(self) -> None:
        self._session = session.ensure_started()
        self._session.runs_tasks = True
        self._name = get_actor_name(self._session.endpoint.peer)
        self._device_mask = os.environ.get(MASK_VARIABLE)
        self._running_number: int | None = None
        self._cancelled_number: int | None = None
        signal.signal(_INTERRUPT_SIGNAL, self._raise_if_cancelled)

        # The following handlers must answer while a task runs, so they are async. They are local
        # functions, because an async method would make this class an async actor.
        async def interrupt(number: int) -> None:
            self._interrupt(number)

        async def wait_until_blocked(is_blocked: bool) -> None:
            while self._is_blocked() != is_blocked:  # noqa: ASYNC110 - no event tells this
                await asyncio.sleep(BLOCKED_CHECK_INTERVAL_S)

        async def leave_group_if_needed() -> bool:
            is_needed = self._session.endpoint.futures.is_needed or _has_dependents(self._session)
            if is_needed:
                await _release_own_needs(self._session)
            return is_needed

        async def retire(life_token_holder: object) -> None:
            # Drop the cached functions. Their closures may hold references that keep other workers
            # from ending.
            fetch_function.cache_clear()
            loop = self._session.endpoint.mailbox.loop
            peer_loop.submit(_keep_while_needed(self._session, life_token_holder), loop)

        self._session.endpoint.export(INTERRUPT_METHOD, interrupt)
        self._session.endpoint.export(WAIT_UNTIL_BLOCKED_METHOD, wait_until_blocked)
        self._session.endpoint.export(LEAVE_GROUP_METHOD, leave_group_if_needed)
        self._session.endpoint.export(RETIRE_METHOD, retire)

    def run(self, task: TaskHeader, /, *args: Any, **kwargs: Any) -> Any:
        """Return the result of a task."""
        self._session.own_needs = task.needs
        if ACCELERATOR in task.needs and self._device_mask is not None:
            # Restore the GPU mask. An earlier task may have changed it, to give a child process one
            # of its GPUs.
            os.environ[MASK_VARIABLE] = self._device_mask
        function = self._run_user_code(task, partial(fetch_function, task.function))
        return self._run_user_code(task, partial(function, *args, **kwargs))

    def run_and_split(
        self, task: TaskHeader, count: int, /, *args: Any, **kwargs: Any
    ) -> Iterator[Any]:
        """Yield the `count` parts of the result of a task."""
        result = self.run(task, *args, **kwargs)
        yield from self._run_user_code(task, partial(split_result, result, count))

    def run_generator(self, task: TaskHeader, /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        """Yield the items of a task that is a generator."""
        with closing(self.run(task, *args, **kwargs)) as items:
            make_item = partial(next, items, _END_OF_STREAM)
            while (item := self._run_user_code(task, make_item)) is not _END_OF_STREAM:
                yield item

    def _run_user_code(self, task: TaskHeader, step: Callable[[], Any]) -> Any:
        """Call `step`, during which the task may be interrupted. Wrap what it raises."""
        try:
            try:
                self._running_number = task.number
                self._raise_if_cancelled()
                return step()
            finally:
                self._running_number = None
        except SystemExit:
            raise
        except BaseException as error:  # noqa: BLE001 - whatever a task raises is for its caller
            raise UserCodeFailure(task.name, error, (self._name, task.number)) from None

    def _interrupt(self, number: int) -> None:
        """Raise `KeyboardInterrupt` in a task, now or as soon as it begins."""
        self._cancelled_number = number
        if self._running_number == number:
            signal.pthread_kill(_get_main_thread_id(), _INTERRUPT_SIGNAL)

    def _raise_if_cancelled(self, *signal_details: object) -> None:
        # The signal may come after its task has ended, and must not hit the next one.
        if self._running_number is not None and self._running_number == self._cancelled_number:
            raise KeyboardInterrupt

    def _is_blocked(self) -> bool:
        """Return whether the task waits, as in `ray.get`, and so does not use its CPUs."""
        return any(wait.thread == _get_main_thread_id() for wait in waits.list_open_waits())


def _get_main_thread_id() -> int:
    thread_id = threading.main_thread().ident
    assert thread_id is not None
    return thread_id


async def _keep_while_needed(current: session.RaySession, life_token_holder: object) -> None:
    """Hold this worker's own handle for as long as its end would take something from others.

    Its tasks may have left values, actors, placement groups, calls and further tasks behind.
    """
    if current.task_scheduler is not None:
        current.task_scheduler.stop_keeping_idle_workers()
    try:
        async with asyncio.timeout(_RELEASE_DELAY_S):
            await _wait_until_not_needed(current)
    except TimeoutError:
        # Others still need this worker, perhaps for a long time. Release its devices meanwhile,
        # since other tasks may be waiting for them.
        await _release_own_needs(current)
        await _wait_until_not_needed(current)


async def _release_own_needs(current: session.RaySession) -> None:
    """Give back this worker's devices and resources, and its place in a placement group."""
    assert current.own_role is not None
    await asyncio.wrap_future(run_on_thread("ray-release", release_needs, current.own_role))


async def _wait_until_not_needed(current: session.RaySession) -> None:
    while True:
        await current.endpoint.futures.wait_until_not_needed()
        if not _has_dependents(current):
            return
        await asyncio.sleep(_RETIREMENT_POLL_INTERVAL_S)


def _has_dependents(current: session.RaySession) -> bool:
    scheduler = current.task_scheduler
    if scheduler is not None and scheduler.has_unfinished_tasks():
        return True
    if current.owned_roles or current.owned_groups:
        return True
    # Ignore internal calls, since the runtime always has some open. The exception is a call for a
    # stream's next items, which is made on the user's behalf.
    open_methods = [call.method for call in current.endpoint.caller.list_open_calls()]
    return any(method == NEXT_ITEMS_METHOD or not is_internal(method) for method in open_methods)
