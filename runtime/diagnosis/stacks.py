"""Format the stacks of a look for `peer-runtime stack`, with equal processes folded into one.

Two processes are equal if the same lines would be shown for them. The smallest group comes first,
since the worker that differs from the others is usually the one to look at.
"""

from __future__ import annotations

import dataclasses
import posixpath
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import groupby, takewhile
from typing import Any, NamedTuple

from runtime.base.text.phrases import fold_names
from runtime.diagnosis.escaping import escape_for_terminal
from runtime.diagnosis.looks import ChildLook, JobLook, ProcessState, WorkerLook
from runtime.diagnosis.stack_clues import list_framework_frames, runs_user_code, sort_by_interest
from runtime.diagnosis.worker_state import StackFrame, ThreadStack

_MAX_USER_LINES = 20
_LIBRARY_FRAMES_BELOW_USER_CODE = 2
_LIBRARY_FRAMES_WITHOUT_USER_CODE = 6
_MAX_CODE_LENGTH = 100
_LIBRARY_FOLDER_PATTERN = re.compile(r".*/(site-packages|dist-packages|lib/python[0-9.]+t?)/")
_INDENT = "  "


class _ShownProcess(NamedTuple):
    """A worker or one of its children, as far as it appears on the screen."""

    worker: str
    host: str
    pid: int
    child_name: str | None
    """The name of the process if it is a child, and None if it is the worker itself."""
    state: ProcessState
    kernel_function: str
    cpu_percent: float
    stacks: tuple[ThreadStack, ...]
    stack_problem: str


class _ShownThreads(NamedTuple):
    """Those threads or tasks of one process for which the same lines are shown."""

    kind: str
    holds_gil: bool
    lines: tuple[str, ...]
    size: int


def format_stacks(look: JobLook, *, full: bool = False) -> str:
    """Return the stacks of all workers and then of their children, as text for a terminal.

    Without `full`, library frames are shortened, and threads that run none of the user's code are
    left out.
    """
    workers = [_select_worker(worker) for worker in look.workers]
    children = [_select_child(each, child) for each in look.workers for child in each.children]
    formatter = _FrameFormatter(_find_user_folder([*workers, *children]), full)

    blocks = [
        [f"{fold_names(names)} on {host}: not known, since the agent of {host} does not answer"]
        for host, names in look.silent_hosts.items()
    ]
    blocks += _format_groups(workers, formatter)
    blocks += _format_groups(children, formatter)
    unlisted = [worker.activity.name for worker in look.workers if worker.are_children_missing]
    if unlisted:
        blocks.append([f"the children of {fold_names(unlisted)} could not be listed in time"])
    if look.exited:
        blocks.append([f"{fold_names(look.exited)}: ended"])
    return "\n\n".join("\n".join(map(escape_for_terminal, block)) for block in blocks)


def convert_stacks_to_json(look: JobLook) -> dict[str, Any]:
    """Return the document of `stack --json`, in which nothing is folded or shortened."""
    workers = []
    for worker in look.workers:
        children = [
            {"name": child.name, **_convert_process(_select_child(worker, child))}
            for child in worker.children
        ]
        workers.append(
            {
                "worker": worker.activity.name,
                "host": worker.activity.host,
                "stack_source": worker.stack_source,
                **_convert_process(_select_worker(worker)),
                "children": None if worker.are_children_missing else children,
            }
        )
    return {"workers": workers, "silent_hosts": look.silent_hosts, "exited": look.exited}


def _convert_process(process: _ShownProcess) -> dict[str, Any]:
    return {
        "pid": process.pid,
        "state": process.state,
        "kernel_function": process.kernel_function,
        "cpu_percent": round(process.cpu_percent, 1),
        "stack_problem": process.stack_problem,
        "stacks": [dataclasses.asdict(stack) for stack in process.stacks],
    }


def _select_worker(worker: WorkerLook) -> _ShownProcess:
    return _ShownProcess(
        worker=worker.activity.name,
        host=worker.activity.host,
        pid=worker.activity.pid,
        child_name=None,
        state=worker.process_state,
        kernel_function=worker.kernel_function,
        cpu_percent=worker.activity.cpu_percent,
        stacks=worker.state.stacks,
        stack_problem=worker.stack_problem,
    )


def _select_child(parent: WorkerLook, child: ChildLook) -> _ShownProcess:
    return _ShownProcess(
        worker=parent.activity.name,
        host=parent.activity.host,
        pid=child.pid,
        child_name=child.name,
        state=child.process_state,
        kernel_function=child.kernel_function,
        cpu_percent=child.cpu_percent,
        stacks=child.stacks,
        stack_problem=child.stack_problem,
    )


# -- processes ------------------------------------------------------------------------------------


def _format_groups(
    processes: Sequence[_ShownProcess], formatter: _FrameFormatter
) -> list[list[str]]:
    """Return the lines for each group of equal processes, with the smallest group first."""
    groups: dict[object, list[_ShownProcess]] = defaultdict(list)
    for process in processes:
        threads = frozenset(_fold_threads(process, formatter))
        # Do not group by "running" or "asleep". A process goes back and forth between these states,
        # so they would separate equal processes by chance.
        is_ordinary = process.state in ("running", "asleep")
        unusual_state = "" if is_ordinary else _describe_state(process)
        groups[threads, unusual_state, process.stack_problem, process.child_name].append(process)

    return [
        [_format_heading(group), *_format_threads(group[0], formatter)]
        for group in sorted(groups.values(), key=len)
    ]


def _format_heading(group: Sequence[_ShownProcess]) -> str:
    """Return a line such as "trainer-5 on h2, pid 48240: asleep, 0 % CPU"."""
    first = group[0]
    who = fold_names(process.worker for process in group)
    if len(group) == 1:
        who = f"{who} on {first.host}, pid {first.pid}"
        if first.child_name is not None:
            who = f"child of {who} ({first.child_name})"
    elif first.child_name is not None:
        who = f"{len(group)} children of {who} ({first.child_name})"
    else:
        who = f"{who} ({len(group)} workers)"

    states = " or ".join(sorted({_describe_state(process) for process in group}))
    least = round(min(process.cpu_percent for process in group))
    most = round(max(process.cpu_percent for process in group))
    cpu = str(most) if least == most else f"{least} to {most}"
    return f"{who}: {states}, {cpu} % CPU"


def _describe_state(process: _ShownProcess) -> str:
    if process.kernel_function:
        return f"{process.state} ({process.kernel_function})"
    return process.state


# -- threads --------------------------------------------------------------------------------------


def _fold_threads(process: _ShownProcess, formatter: _FrameFormatter) -> dict[_ShownThreads, str]:
    """Return the threads and tasks to show, each with the name of the first that looks like it."""
    names_by_look: dict[tuple[str, bool, tuple[str, ...]], list[str]] = defaultdict(list)
    for stack in sort_by_interest(process.stacks):
        if formatter.full or stack.is_main or stack.holds_gil or runs_user_code(stack):
            lines = formatter.format_frames(stack.frames)
            if stack.error:
                lines = (stack.error, *lines)
            names_by_look[_name_kind(stack), stack.holds_gil, lines].append(stack.name)
    return {_ShownThreads(*look, len(names)): names[0] for look, names in names_by_look.items()}


def _format_threads(process: _ShownProcess, formatter: _FrameFormatter) -> list[str]:
    """Return the lines below the heading of a process."""
    lines = []
    for threads, first_name in _fold_threads(process, formatter).items():
        title = threads.kind
        if threads.size > 1:
            title = f"{threads.size} {threads.kind}s, such as {first_name}"
        elif threads.kind != "main thread":
            title = f"{threads.kind} {first_name}"
        if threads.holds_gil:
            title += ", holds the GIL"
        lines.append(_INDENT + title)
        lines += [2 * _INDENT + line for line in threads.lines]
    if process.stack_problem:
        lines.append(f"{_INDENT}no stack: {process.stack_problem}")
    return lines


def _name_kind(stack: ThreadStack) -> str:
    if stack.is_task:
        return "task"
    return "main thread" if stack.is_main else "thread"


# -- frames ---------------------------------------------------------------------------------------


def _find_user_folder(processes: Iterable[_ShownProcess]) -> str:
    """Return the innermost folder that holds all of the user's files, or "" if there is none."""
    stacks = [stack for process in processes for stack in process.stacks]
    files = {frame.file for stack in stacks for frame in stack.frames if frame.is_user}
    folders = [posixpath.dirname(file) for file in files if posixpath.isabs(file)]
    return posixpath.commonpath(folders) if folders else ""


class _FrameFormatter:
    """Formats frames, innermost first. Unless `full`, paths begin below `user_folder`."""

    def __init__(self, user_folder: str, full: bool) -> None:
        self._user_prefix = f"{user_folder}/" if user_folder else ""
        self.full = full

    def format_frames(self, frames: Sequence[StackFrame]) -> tuple[str, ...]:
        """Return the lines for one stack: the user's frames, then where it is in a library."""
        if self.full:
            return tuple(self._format_with_repeats(frames))

        user_lines = self._format_with_repeats([frame for frame in frames if frame.is_user])
        lines = user_lines[:_MAX_USER_LINES]
        if len(user_lines) > _MAX_USER_LINES:
            lines.append("... and more of your frames")

        library_frames = list(takewhile(lambda frame: not frame.is_user, frames))
        limit = _LIBRARY_FRAMES_BELOW_USER_CODE if lines else _LIBRARY_FRAMES_WITHOUT_USER_CODE
        label = "inside  "
        shown_frames = dict.fromkeys(library_frames[:limit] + list_framework_frames(frames))
        for frame in shown_frames:
            lines.append(label + self._format_frame(frame))
            label = " " * len(label)
        if len(library_frames) > len(shown_frames):
            lines[-1] += f" (and {len(library_frames) - len(shown_frames)} more)"
        return tuple(lines)

    def _format_with_repeats(self, frames: Sequence[StackFrame]) -> list[str]:
        """Return a line for each frame, but only two for the frames of a recursion."""
        lines = []
        for frame, repeats in groupby(frames):
            lines.append(self._format_frame(frame))
            count = len(list(repeats))
            if count > 1:
                lines.append(f"... {count} times in a row")
        return lines

    def _format_frame(self, frame: StackFrame) -> str:
        text = f"{self._shorten_path(frame)}:{frame.line} in {frame.function}"
        code = frame.code
        if len(code) > _MAX_CODE_LENGTH and not self.full:
            code = code[:_MAX_CODE_LENGTH] + "..."
        return f"{text}    {code}" if code else text

    def _shorten_path(self, frame: StackFrame) -> str:
        if self.full:
            return frame.file
        if frame.is_user:
            return frame.file.removeprefix(self._user_prefix)
        library_folder = _LIBRARY_FOLDER_PATTERN.match(frame.file)
        return frame.file[library_folder.end() :] if library_folder else frame.file
