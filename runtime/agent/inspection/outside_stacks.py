"""Read the state and the stacks of a process from outside, without any help from it."""

from __future__ import annotations

import asyncio
import dataclasses
import linecache
import os
from concurrent.futures import Future
from contextlib import suppress

from runtime.agent.inspection.inspected import InspectedWorker
from runtime.base.concurrency import threads
from runtime.base.user_program.user_code import is_user_file
from runtime.diagnosis.looks import ProcessState
from runtime.diagnosis.worker_state import StackFrame, ThreadStack, trim_stack
from runtime.processes import proctable, py_spy
from runtime.processes.disks import run_on_disk

LOOK_TIMEOUT_S = 1.0

_MIN_PY_SPY_RUNS_AT_ONCE = 4
_MAX_PY_SPY_RUNS_AT_ONCE = 16
_SOURCE_TIMEOUT_S = 0.25
_MAX_SOURCE_READERS = 32
"""The most threads that may read source files. Those on a disk that hangs never return."""

_MAX_CODE_LENGTH = 200

_STATES_BY_LETTER: dict[str, ProcessState] = {
    "R": "running",
    "T": "stopped",
    "t": "stopped",
    "D": "in the kernel",
    "Z": "gone",
    "X": "gone",
}

_Stacks = tuple[ThreadStack, ...]


def read_process_state(pid: int) -> tuple[ProcessState, str]:
    """Return a process's state and, if it is stopped or in the kernel, the kernel's function."""
    stats = proctable.read_process(pid)
    if stats is None:
        return "gone", ""
    state = _STATES_BY_LETTER.get(stats.state, "asleep")
    if state in ("stopped", "in the kernel"):
        return state, proctable.read_kernel_function(pid)
    return state, ""


class OutsideStackReader:
    """Runs py-spy for one agent, a few at a time, and finds the code of the user's frames."""

    def __init__(self) -> None:
        half_the_cores = len(os.sched_getaffinity(0)) // 2
        runs_at_once = min(max(half_the_cores, _MIN_PY_SPY_RUNS_AT_ONCE), _MAX_PY_SPY_RUNS_AT_ONCE)
        # Limit the runs of py-spy separately for workers and for their children, so that hundreds
        # of children cannot hold up the run for a worker.
        self._worker_turns = asyncio.Semaphore(runs_at_once)
        self._child_turns = asyncio.Semaphore(runs_at_once)
        self._source_readers: list[Future[_Stacks]] = []

    async def read_with_py_spy(
        self, worker: InspectedWorker, pid: int, deadline: float
    ) -> tuple[_Stacks, str]:
        """Return the stacks of the process `pid`, which is `worker` or one of its children.

        If there are none by the loop's time `deadline`, the second value says why.
        """
        if not _may_be_python(pid):
            return (), "it is not a Python program"
        turns = self._worker_turns if pid == worker.pid else self._child_turns
        try:
            async with asyncio.timeout_at(deadline), turns:
                timeout_s = deadline - asyncio.get_running_loop().time()
                spied_threads = await run_on_disk(_run_py_spy, pid, timeout_s)
        except TimeoutError:
            return (), "py-spy has not finished in time; try again, or `stack --worker NAME`"
        except (py_spy.PySpyError, OSError) as error:
            return (), str(error)

        stacks = tuple(_convert_thread(pid, thread) for thread in spied_threads if thread.frames)
        if not stacks:
            return (), "it is running no Python code"
        return await self.add_user_code(worker, pid, stacks), ""

    async def add_user_code(self, worker: InspectedWorker, pid: int, stacks: _Stacks) -> _Stacks:
        """Mark the user's frames in the stacks of a process, and add their lines of code.

        The lines are left out if their disk hangs, which may be why the worker does.
        """
        stacks = tuple(_mark_user_frames(worker, pid, stack) for stack in stacks)
        if not any(frame.is_user for stack in stacks for frame in stack.frames):
            return stacks
        self._source_readers = [reader for reader in self._source_readers if not reader.done()]
        if len(self._source_readers) >= _MAX_SOURCE_READERS:
            return stacks
        # A `RuntimeError` means that no thread can be started.
        with suppress(TimeoutError, RuntimeError):
            reader = threads.run_on_thread("runtime-source", _add_code_lines, stacks)
            self._source_readers.append(reader)
            async with asyncio.timeout(_SOURCE_TIMEOUT_S):
                return await asyncio.wrap_future(reader)
        return stacks


def _may_be_python(pid: int) -> bool:
    try:
        return "python" in os.path.basename(os.readlink(f"/proc/{pid}/exe"))
    except OSError:
        return True  # py-spy will say what is wrong.


def _run_py_spy(pid: int, timeout_s: float) -> list[py_spy.SpiedThread]:
    """Return the threads of a process, or raise `PySpyError`. This blocks."""
    program = py_spy.find_program()
    if program is None:
        raise py_spy.PySpyError("py-spy would show it: pip install 'peer-runtime[debug]'")
    return py_spy.dump_threads(program, pid, timeout_s)


def _convert_thread(pid: int, thread: py_spy.SpiedThread) -> ThreadStack:
    # Strip the class name that some versions of py-spy put before a method's name. Our other
    # sources of stacks never include it.
    frames = tuple(
        StackFrame(frame.filename, frame.line, frame.name.rpartition(".")[2])
        for frame in trim_stack(thread.frames)
    )
    return ThreadStack(
        name=thread.thread_name or str(thread.os_thread_id or thread.thread_id),
        frames=frames,
        thread=thread.thread_id,
        is_main=thread.os_thread_id == pid or thread.thread_name == "MainThread",
        holds_gil=thread.owns_gil,
    )


def _mark_user_frames(worker: InspectedWorker, pid: int, stack: ThreadStack) -> ThreadStack:
    """Mark the user's frames, and complete paths that are relative to the process's folder."""
    folder = ""
    with suppress(OSError):
        folder = os.readlink(f"/proc/{pid}/cwd").encode(errors="backslashreplace").decode()
    frames = []
    for frame in stack.frames:
        is_file = not frame.file.startswith("<")  # Code without a file has a name like "<string>".
        path = os.path.join(folder, frame.file) if is_file else frame.file
        is_user = is_user_file(path, worker.spec.entry.target)
        frames.append(dataclasses.replace(frame, file=path, is_user=is_user))
    return dataclasses.replace(stack, frames=tuple(frames))


def _add_code_lines(stacks: _Stacks) -> _Stacks:
    """Return the stacks with the line of code in each of the user's frames. This blocks."""

    def add_code(frame: StackFrame) -> StackFrame:
        if not frame.is_user:
            return frame
        code = linecache.getline(frame.file, frame.line).strip()
        return dataclasses.replace(frame, code=code[:_MAX_CODE_LENGTH])

    # A worker that was restarted may be running a newer file than the one that was read before.
    for file in {frame.file for stack in stacks for frame in stack.frames if frame.is_user}:
        linecache.checkcache(file)
    return tuple(
        dataclasses.replace(stack, frames=tuple(map(add_code, stack.frames))) for stack in stacks
    )
