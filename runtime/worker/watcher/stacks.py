"""Describe the stacks of this process's threads and asyncio tasks.

Threads of this package that only wait for work are left out, and so are its own tasks.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import starmap
from types import FrameType
from typing import Any

from runtime.base import thread_errors, waits
from runtime.base.imports import get_imported
from runtime.base.private_names import PYTHON, Feature
from runtime.base.user_program import user_code
from runtime.base.user_program.program import PACKAGE_FOLDER
from runtime.diagnosis import stack_clues
from runtime.diagnosis.worker_state import StackFrame, ThreadStack, trim_stack
from runtime.worker.watcher import frames, hidden_threads
from runtime.worker.watcher.frames import Location
from runtime.worker.watcher.source_lines import SourceLines

_MAX_TASKS_READ = 10_000
_MAX_TASK_STACKS = 50
_COPY_ATTEMPTS = 10

_WAITING_FILES = ("/threading.py", "/selectors.py", "/queue.py", "/concurrency/wakeup.py")
"""The files of the standard library and of this package in which an idle thread sleeps."""
_WAITING_FUNCTIONS = ("_sleep_until_event",)
"""The functions of this package in which an idle thread sleeps without a further frame."""

_AWAITABLE_ATTRIBUTES = (("cr_frame", "cr_await"), ("gi_frame", "gi_yieldfrom"))
"""Where a coroutine and a generator have their frame, and the object that they wait for."""

_TASK_STACKS = Feature(
    "reading the stacks of asyncio tasks", PYTHON, "reports of hangs show only threads"
)


class StackReader:
    """Reads stacks, and marks the user's frames in them."""

    def __init__(self, entry_target: str, source_lines: SourceLines) -> None:
        self._entry_target = entry_target
        self._source_lines = source_lines
        self._is_user_by_file: dict[str, bool] = {}

    def read_stacks(self, working_threads: Collection[int]) -> tuple[ThreadStack, ...]:
        """Return the stacks of the main thread, of the other threads, and then of the tasks.

        `working_threads` are never taken for idle, since they have an open wait or serve a call.
        """
        main_thread = threading.main_thread().ident
        locations_by_thread = {
            thread: locations
            for thread, locations in frames.locate_threads().items()
            if thread == main_thread or thread in working_threads or self._is_shown(locations)
        }
        tasks = _list_tasks()
        tasks_by_locations = self._group_equal_tasks([task for task in tasks if not task.done()])
        self._load_source_files([*locations_by_thread.values(), *tasks_by_locations])

        threads = threading.enumerate()
        names = {thread.ident: thread.name for thread in threads}
        joined_at_exit = {thread.ident for thread in threads if not thread.daemon}
        errors = thread_errors.find_thread_errors(waits.progress.calls_served, tasks)
        stacks = [
            ThreadStack(
                name=names.get(thread, "a native thread"),
                frames=self._describe_frames(locations),
                thread=thread,
                is_main=thread == main_thread,
                is_daemon=thread not in joined_at_exit,
                error=self._describe_error(errors.get(thread)),
            )
            for thread, locations in locations_by_thread.items()
        ]
        stacks.sort(key=lambda stack: (not stack.is_main, stack.name))
        return (*stacks, *self._describe_tasks(tasks_by_locations))

    def describe_call_path(self, locations: Sequence[Location]) -> tuple[StackFrame, ...]:
        """Return the frames of a stack that a screen needs. This reads no file."""
        return stack_clues.select_call_path(self._describe_frames(locations))

    def _describe_error(self, error: thread_errors.ThreadError | None) -> str:
        """Return "" for an error that has not reached the user's code, as a library's own retry."""
        if error is None:
            return ""
        frame = stack_clues.find_user_frame(self.describe_call_path(error.locations))
        return f"{error.text}, raised at {stack_clues.format_place(frame)}" if frame else ""

    def _is_user_file(self, file: str) -> bool:
        if file not in self._is_user_by_file:
            self._is_user_by_file[file] = user_code.is_user_file(file, self._entry_target)
        return self._is_user_by_file[file]

    def _runs_program_code(self, locations: Sequence[Location]) -> bool:
        """Return whether a stack has a frame that is neither Python's nor this package's."""
        return any(
            self._is_user_file(file) or user_code.is_library_file(file) for file, _, _ in locations
        )

    def _is_shown(self, locations: Sequence[Location]) -> bool:
        """Return whether a thread is neither the watcher's nor an idle one of this package."""
        outermost_file, _, _ = locations[-1]
        if outermost_file == hidden_threads.__file__:
            return False
        is_ours = any(file.startswith(PACKAGE_FOLDER) for file, _, _ in locations)
        if not is_ours or self._runs_program_code(locations):
            return True
        file, _, function = locations[0]
        return not (file.endswith(_WAITING_FILES) or function in _WAITING_FUNCTIONS)

    def _group_equal_tasks(self, pending_tasks: list[Any]) -> dict[tuple[Location, ...], list[Any]]:
        """Return the program's suspended tasks by their stacks, with rare stacks first."""
        tasks_by_locations: dict[tuple[Location, ...], list[Any]] = {}
        for task in pending_tasks[:_MAX_TASKS_READ]:
            locations = tuple(map(frames.locate_frame, _list_awaiting_frames(task)))
            tasks_by_locations.setdefault(locations, []).append(task)
        groups = [
            (locations, tasks)
            for locations, tasks in tasks_by_locations.items()
            if self._runs_program_code(locations)
        ]
        groups.sort(key=lambda group: (len(group[1]), group[0]))
        return dict(groups[:_MAX_TASK_STACKS])

    def _describe_tasks(self, groups: dict[tuple[Location, ...], list[Any]]) -> list[ThreadStack]:
        """Return one stack for each group of equal tasks."""
        stack_names = {}
        for tasks in groups.values():
            name = min(task.get_name() for task in tasks)
            if len(tasks) > 1:
                name += f" and {len(tasks) - 1} more"
            stack_names.update(dict.fromkeys(tasks, name))

        stacks = []
        for locations, tasks in groups.items():
            awaited = [future for task in tasks for future in _list_awaited_futures(task)]
            awaited_names = {stack_names[future] for future in awaited if future in stack_names}
            stack = ThreadStack(
                name=stack_names[tasks[0]],
                frames=self._describe_frames(locations),
                is_task=True,
                awaited_tasks=tuple(sorted(awaited_names)),
            )
            stacks.append(stack)
        return stacks

    def _load_source_files(self, stacks: Sequence[Sequence[Location]]) -> None:
        files = {
            file
            for locations in stacks
            for depth, (file, _, _) in enumerate(locations)
            if self._needs_code(file, depth)
        }
        self._source_lines.load(files)

    def _needs_code(self, file: str, depth: int) -> bool:
        """Return whether a frame gets its text. Only that shows a framework's `request.wait()`."""
        return self._is_user_file(file) or (
            depth == 0 and bool(re.search(stack_clues.FRAMEWORK_FILE_PATTERN, file))
        )

    def _describe_frames(self, locations: Sequence[Location]) -> tuple[StackFrame, ...]:
        return tuple(starmap(self._describe_frame, enumerate(trim_stack(locations))))

    def _describe_frame(self, depth: int, location: Location) -> StackFrame:
        file, line, function = location
        code = self._source_lines.get_line(file, line) if self._needs_code(file, depth) else ""
        return StackFrame(file, line, function, code, is_user=self._is_user_file(file))


def _list_tasks() -> list[Any]:
    """Return the tasks of all event loops, without the help of those loops.

    Before Python 3.14, the finished tasks to which the program still refers are among them.
    """
    asyncio = get_imported("asyncio")
    if asyncio is None:
        return []
    if sys.version_info >= (3, 14):
        # There is no set of all tasks any more, so only the loops that are running can be found.
        return [task for loop in _find_running_loops() for task in asyncio.all_tasks(loop)]

    if not _TASK_STACKS.finds(asyncio.tasks, "_scheduled_tasks"):
        return []
    all_tasks = asyncio.tasks._scheduled_tasks
    for _ in range(_COPY_ATTEMPTS):
        with suppress(RuntimeError):  # Another thread has added a task meanwhile.
            tasks = list(all_tasks)
            return [task for task in tasks if not task.get_loop().is_closed()]
    return []


def _find_running_loops() -> set[Any]:
    loops = set()
    for innermost in sys._current_frames().values():
        for frame in frames.list_frames(innermost):
            if frame.f_code.co_qualname == "BaseEventLoop.run_forever":
                loops.add(frame.f_locals["self"])
    return loops


def _list_awaiting_frames(task: Any) -> list[FrameType]:
    """Return the frames of a suspended task's coroutines, with the innermost first.

    A running task gives none, since it is in the stack of its thread.
    """
    awaitable = task.get_coro()
    if getattr(awaitable, "cr_running", False):
        return []
    awaiting_frames = []
    while awaitable is not None:
        frame, awaitable = _get_frame_and_awaited(awaitable)
        if frame is not None:
            awaiting_frames.append(frame)
    return awaiting_frames[::-1]


def _list_awaited_futures(task: Any) -> list[Any]:
    """Return the futures and tasks that a task awaits, as far as asyncio's private names tell."""
    awaited = getattr(task, "_fut_waiter", None)
    futures = [awaited, *getattr(awaited, "_children", ())]  # A `gather` has children.
    for frame in _list_awaiting_frames(task)[:1]:
        # asyncio's `wait` and `TaskGroup` await a plain future, so take the tasks from their local
        # variables.
        if frame.f_code.co_filename.endswith(("/asyncio/tasks.py", "/asyncio/taskgroups.py")):
            variables = frame.f_locals
            futures += variables.get("fs", ())  # `wait`
            futures += getattr(variables.get("self"), "_tasks", ())  # `TaskGroup`
    return futures


def _get_frame_and_awaited(awaitable: Any) -> tuple[Any, Any]:
    for frame_attribute, awaited_attribute in _AWAITABLE_ATTRIBUTES:
        # Check the type and not the object, so that no `__getattr__` of the program's objects runs.
        if hasattr(type(awaitable), frame_attribute):
            return getattr(awaitable, frame_attribute), getattr(awaitable, awaited_attribute, None)
    return None, None
