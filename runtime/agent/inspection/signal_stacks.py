"""Get the stacks of a worker whose GIL is held, by a signal to each of its threads in turn.

At the signal, Python's `faulthandler` writes the stack of the thread that got it, which needs no
GIL. It could write those of all threads at once, but that reads frames while other threads change
them, and crashes a busy process about once in a hundred times (cpython#116008).

Use the signal only if the worker's watcher does not answer. On Python 3.12, the signal can crash a
thread that is just entering `_PyEval_EvalFrameDefault`, where the current frame is not yet set.
"""

from __future__ import annotations

import asyncio
import os
import re
from contextlib import suppress
from typing import BinaryIO

from runtime.base import syscalls
from runtime.diagnosis.worker_state import StackFrame, ThreadStack
from runtime.processes import proctable
from runtime.processes.proctable import ProcessInfo
from runtime.status.watcher_protocol import STACK_SIGNAL

_POLL_INTERVAL_S = 0.001
_CPU_MEASUREMENT_S = 0.1

_STACK_HEADING = "Stack (most recent call first):\n"
_FRAME_PATTERN = re.compile(r'^  File "(.*)", line (\d+|\?\?\?) in (.*)$', re.MULTILINE)
_ESCAPE_PATTERN = re.compile(r"\\(?:x([0-9a-f]{2})|u([0-9a-f]{4})|U([0-9a-f]{8}))")


async def collect_stacks(pid: int, stack_file: str, deadline: float) -> tuple[ThreadStack, ...]:
    """Return the stacks of a worker whose pulse is stale, and mark the thread that holds the GIL.

    The arguments are those of `signal_threads`.
    """
    loop = asyncio.get_running_loop()
    started = loop.time()
    stats_before = _read_thread_stats(pid)
    frames_by_thread = await signal_threads(pid, stack_file, deadline)
    if not frames_by_thread:
        return ()

    await asyncio.sleep(started + _CPU_MEASUREMENT_S - loop.time())
    python_threads = {tid: stats for tid, stats in stats_before.items() if tid in frames_by_thread}
    holder = _find_gil_holder(pid, python_threads)
    return tuple(
        ThreadStack(str(thread_id), frames, is_main=thread_id == pid, holds_gil=thread_id == holder)
        for thread_id, frames in frames_by_thread.items()
    )


async def signal_threads(
    pid: int, stack_file: str, deadline: float
) -> dict[int, tuple[StackFrame, ...]]:
    """Return the frames of each thread that writes them to `stack_file` by the loop's time
    `deadline`. This must never run twice at once for one process.
    """
    stats = _read_thread_stats(pid)
    # Take running threads first, and then the main thread, in case the time runs out.
    thread_ids = sorted(stats, key=lambda tid: (stats[tid].state != "R", tid != pid))
    frames_by_thread = {}
    # An `OSError` means that the time is over, or that the worker has no such file.
    with suppress(OSError), _open_emptied_file(stack_file) as file:
        async with asyncio.timeout_at(deadline):
            for thread_id in thread_ids:
                frames = parse_frames(await _signal_thread(pid, thread_id, file))
                if frames:  # A thread that runs no Python writes nothing.
                    frames_by_thread[thread_id] = frames
    return frames_by_thread


def parse_frames(text: str) -> tuple[StackFrame, ...]:
    """Return the frames in `faulthandler`'s output for one thread, with the innermost first."""
    if text.count(_STACK_HEADING) != 1:
        # Discard the text unless it is exactly one stack. Another thread may have written too, in
        # late response to a signal of an earlier sample.
        return ()
    frames = []
    for file, line, function in _FRAME_PATTERN.findall(text):
        line_number = int(line) if line.isdecimal() else 0
        frames.append(StackFrame(_unescape(file), line_number, _unescape(function)))
    return tuple(frames)


def _unescape(text: str) -> str:
    """Restore the characters outside of ASCII, which `faulthandler` writes as escapes."""

    def restore(escape: re.Match[str]) -> str:
        code = int(escape[1] or escape[2] or escape[3], 16)
        return chr(code) if code <= 0x10FFFF else escape[0]

    # Replace lone surrogates, which our messages cannot encode.
    return _ESCAPE_PATTERN.sub(restore, text).encode(errors="replace").decode()


def _open_emptied_file(path: str) -> BinaryIO:
    os.truncate(path, 0)
    return open(path, "rb", buffering=0)


async def _signal_thread(pid: int, thread_id: int, file: BinaryIO) -> str:
    """Make one thread write its stack to `file`, and return that. Return "" if it would not."""
    stats = proctable.read_process(pid, thread_id)
    # Signal only a thread that is running or in an interruptible sleep. One that is stuck in the
    # kernel would write its stack later, into the middle of another thread's.
    if stats is None or stats.state not in "RS":
        return ""
    if not proctable.would_handle_signal(pid, thread_id, STACK_SIGNAL):
        return ""
    try:
        syscalls.tgkill(pid, thread_id, STACK_SIGNAL)
    except ProcessLookupError:
        return ""

    # Wait until the handler has finished. The signal is pending at first, and then blocked until
    # its handler returns. For an instant in between it is neither, so require two readings in a row
    # in which it is neither pending nor blocked.
    calm_readings = 0
    while calm_readings < 2 and proctable.read_process(pid, thread_id) is not None:
        await asyncio.sleep(_POLL_INTERVAL_S)
        is_calm = proctable.would_handle_signal(pid, thread_id, STACK_SIGNAL)
        calm_readings = calm_readings + 1 if is_calm else 0
    return file.read().decode(errors="replace")


def _read_thread_stats(pid: int) -> dict[int, ProcessInfo]:
    stats = {tid: proctable.read_process(pid, tid) for tid in proctable.list_thread_ids(pid)}
    return {thread_id: each for thread_id, each in stats.items() if each is not None}


def _find_gil_holder(pid: int, stats_before: dict[int, ProcessInfo]) -> int | None:
    """Return which of these Python threads holds the GIL, or None if that cannot be told.

    The GIL has been held for seconds, so the other threads have come to rest. If exactly one is
    still computing, it is the holder.
    """
    computing = []
    for thread_id, before in stats_before.items():
        now = proctable.read_process(pid, thread_id)
        if now is not None and now.state == before.state == "R" and now.cpu_s > before.cpu_s:
            computing.append(thread_id)
    return computing[0] if len(computing) == 1 else None
