"""Tell from a stack what kind of thing a thread is doing, and where the user's code stands.

A *call path* is the user's innermost line, and the framework's functions below it. No list tells a
wrapper from a function that matters, so a screen shows the innermost frame of each of the last four
files.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from itertools import groupby, takewhile

from runtime.diagnosis.worker_state import StackFrame, ThreadStack

Frames = Sequence[StackFrame]
"""The frames of one stack, with the innermost first."""

_TORCH_DISTRIBUTED_PATHS = ("/torch/distributed/", "/torch/nn/parallel/distributed.py")
# Hugging Face's `datasets` uses `multiprocess`, which is a fork of `multiprocessing`.
_PROCESS_LIBRARIES = ("/multiprocessing/", "/multiprocess/")
_BLOCKING_PATHS = (
    "/threading.py",
    "/selectors.py",
    "/subprocess.py",
    *_PROCESS_LIBRARIES,
    "/concurrent/futures/",
)
_EVENT_LOOP_PATHS = (
    "/asyncio/base_events.py",
    "/asyncio/runners.py",
    "/calls/loops/prompt_loop.py",
)
_CHILD_PROCESS_PATHS = (
    "/torch/utils/data/",
    *_PROCESS_LIBRARIES,
    "/subprocess.py",
    "/concurrent/futures/",
)
_NETWORK_PATHS = (
    "/socket.py",
    "/ssl.py",
    "/asyncio/streams.py",
    "/httpcore/",
    "/aiohttp/",
    "/grpc/",
    "/zmq/",
)
_TRANSFER_FUNCTIONS = ("send", "recv", "send_object_list", "recv_object_list")
_PLUMBING = "torch|runtime|multiprocess|requests|urllib3|httpx|httpcore|aiohttp"
"""The libraries that only carry messages. Their functions do not tell what a program is doing."""
FRAMEWORK_FILE_PATTERN = rf"/(site|dist)-packages/(?!({_PLUMBING})/)"
_DECORATOR_PATTERN = r"^<|wrap|decorat|^inner$"
"""Matches the names of functions that say nothing, such as "wrapper" and "<lambda>"."""
_TIMED_REST_PATTERN = r"sleep\(|\.wait\([^)]"
# Match our subfolders, and not just "/runtime/". Other libraries, such as DeepSpeed, have a folder
# of that name too.
_OWN_PATHS = ("/runtime/base/", "/runtime/api/", "/runtime/calls/", "/runtime/worker/")
# Torch wraps its functions in decorators and dispatchers, which add a few frames.
_WRAPPER_DEPTH = 3
_MAX_FRAMEWORK_FRAMES = 4
_BRANCH_DEPTH = 2


def list_user_frames(frames: Frames) -> tuple[StackFrame, ...]:
    """Return the frames of the user's own code, with the innermost first."""
    return tuple(frame for frame in frames if frame.is_user)


def find_user_frame(frames: Frames) -> StackFrame | None:
    """Return the innermost frame of the user's own code, if there is one."""
    return next((frame for frame in frames if frame.is_user), None)


def list_framework_frames(frames: Frames) -> list[StackFrame]:
    """Return the frames that tell what a framework does for the user's innermost line.

    The innermost one is often a mere wrapper of a collective. So there is one for each of the last
    few files that the call has passed through.
    """
    library_frames = takewhile(lambda frame: not frame.is_user, frames)
    telling_frames = [
        frame
        for frame in library_frames
        if re.search(FRAMEWORK_FILE_PATTERN, frame.file)
        and not re.search(_DECORATOR_PATTERN, frame.function)
    ]
    runs = groupby(telling_frames, lambda frame: frame.file)
    return [next(run) for _, run in runs][:_MAX_FRAMEWORK_FRAMES]


def select_call_path(frames: Frames) -> tuple[StackFrame, ...]:
    """Return a stack's *call path*: the framework's frames, and then the user's innermost."""
    return (*list_framework_frames(frames), *list_user_frames(frames)[:1])


def runs_user_code(stack: ThreadStack) -> bool:
    """Return whether a thread or a task has any frame of the user's own code."""
    return find_user_frame(stack.frames) is not None


def sort_by_interest(stacks: Iterable[ThreadStack]) -> list[ThreadStack]:
    """Sort stacks for a screen: the GIL's holder first, then those that run the user's code."""

    def get_position(stack: ThreadStack) -> tuple[bool, ...]:
        return not stack.holds_gil, not runs_user_code(stack), not stack.is_main, stack.is_task

    return sorted(stacks, key=get_position)


def format_place(frame: StackFrame) -> str:
    """Return a frame's file without its folders, and its line, as in "train.py:44"."""
    return f"{frame.file.rpartition('/')[2]}:{frame.line}"


def format_frame(frame: StackFrame) -> str:
    """Return a frame's place and function, as in "train.py:44 in load_batch"."""
    return f"{format_place(frame)} in {frame.function}"


def format_calls(frames: Frames) -> str:
    """Return some frames in one line, in which an arrow leads from a caller to its callee."""
    return " → ".join(map(format_frame, reversed(frames)))


def describe_framework_calls(frames: Frames) -> str:
    """Say which functions of frameworks a stack is in, or return "" if it is in none."""
    return format_calls(list_framework_frames(frames))


def describe_branch(frames: Frames, other_frames: Frames) -> str:
    """Say where in a framework a stack leaves another one, or return "" if it does so elsewhere."""
    own_count = len(frames) - len(list_common_frames([frames, other_frames]))
    branch = frames[:own_count][-_BRANCH_DEPTH:]
    is_in_framework = bool(list_framework_frames(branch[-1:]))
    return format_calls(branch) if is_in_framework else ""


def find_torch_function(frames: Frames) -> str:
    """Return the function that a thread in `torch.distributed` or in a backward pass is in."""
    if is_in_backward(frames):
        return "backward"
    return frames[0].function


def is_in_torch_distributed(frames: Frames) -> bool:
    """Return whether the thread is in one of torch's functions that talk to other ranks."""
    return _is_in_library(frames[:_WRAPPER_DEPTH], _TORCH_DISTRIBUTED_PATHS)


def reads_like_wait(frames: Frames) -> bool:
    """Return whether the innermost line is a blocking `wait()`, or a wait for the GPU.

    With NCCL, a transfer's `wait()` returns at once, and Megatron then synchronizes.
    """
    if _is_in_function(frames[:1], "/torch/cuda/__init__.py", "synchronize"):
        return True
    return bool(frames) and ".wait(" in frames[0].code and "await " not in frames[0].code


def find_transfer(frames: Frames) -> str:
    """Return "send" or "recv" if the thread is in such a function of torch's, or else ""."""
    if is_in_torch_distributed(frames) and frames[0].function in _TRANSFER_FUNCTIONS:
        return frames[0].function.partition("_")[0]
    return ""


def is_in_backward(frames: Frames) -> bool:
    """Return whether the thread is in a backward pass, at whose end DDP waits for other ranks."""
    return _is_in_library(frames[:1], ["/torch/autograd/"])


def is_in_debugger(frames: Frames) -> bool:
    """Return whether the thread is at the prompt of pdb, or of a debugger that is built on it."""
    return _is_in_function(frames, "/pdb.py", "interaction")


def is_blocked(frames: Frames) -> bool:
    """Return whether the thread waits for another thread, task or process of its worker."""
    return _is_in_library(frames[:1], _BLOCKING_PATHS) or is_in_idle_event_loop(frames)


def is_blocked_in_this_package(frames: Frames) -> bool:
    """Return whether the user's code has called this package, and that call has not returned."""
    if is_in_idle_event_loop(frames) and _is_in_library(frames, ["/calls/loops/user_loop.py"]):
        return False  # The thread waits for the user's own tasks, as in `runtime.run`.
    return _is_in_library(frames, _OWN_PATHS) and find_user_frame(frames) is not None


def is_waiting_for_child(frames: Frames) -> bool:
    """Return whether the thread seems to wait for a child process, as a DataLoader does."""
    return is_blocked(frames) and _is_in_library(frames, _CHILD_PROCESS_PATHS)


def is_joining_thread(frames: Frames) -> bool:
    """Return whether the thread waits for the end of another thread."""
    return _is_in_function(frames, "/threading.py", "join")


def is_exiting(frames: Frames) -> bool:
    """Return whether the program has ended, and the thread joins threads or runs exit handlers."""
    return _is_in_function(frames, "/runtime/worker/finalization.py", "finish_program")


def is_joining_threads_at_exit(frames: Frames) -> bool:
    """Return whether the program has ended, and waits for its threads that are no daemons."""
    is_in_threading = _is_in_library(frames[:1], ["/threading.py"])
    return is_in_threading and _is_in_function(
        frames[:_WRAPPER_DEPTH], "/threading.py", "_shutdown"
    )


def is_waiting_for_executor(frames: Frames) -> bool:
    """Return whether the thread or task waits for a result of `concurrent.futures`."""
    if _is_in_library(frames[:_WRAPPER_DEPTH], ["/concurrent/futures/", "/asyncio/threads.py"]):
        return True
    return bool(frames) and "run_in_executor(" in frames[0].code


def is_executor_thread(frames: Frames) -> bool:
    """Return whether the thread belongs to a `ThreadPoolExecutor`."""
    return any(frame.file.endswith("/concurrent/futures/thread.py") for frame in frames)


def is_waiting_for_local_queue(frames: Frames) -> bool:
    """Return whether the thread waits at a queue that only other threads of its process use."""
    if _is_in_library(frames, [*_PROCESS_LIBRARIES, "/torch/utils/data/"]):
        return False
    return _is_in_library(frames[:_WRAPPER_DEPTH], ["/queue.py"])


def is_waiting_for_any_task(frames: Frames) -> bool:
    """Return whether the task is in `as_completed` or `Queue.join`, which hide their tasks."""
    if _is_in_function(frames, "/asyncio/queues.py", "join"):
        return True
    return _is_in_function(frames, "/asyncio/tasks.py", "_wait_for_one")


def is_waiting_for_turn(frames: Frames) -> bool:
    """Return whether the thread or task waits at a local queue, lock or semaphore."""
    if _is_in_library(frames, ["/queue.py", "/asyncio/queues.py"]):
        return True
    return any(
        _is_in_function(frames, path, "acquire") for path in ("/asyncio/locks.py", "/threading.py")
    )


def is_awaiting_outside_of_job(frames: Frames) -> bool:
    """Return whether the task sleeps, or awaits a lock, an event or a socket of its own."""
    if _is_in_function(frames[:1], "/asyncio/tasks.py", "sleep"):
        return True
    return _is_in_library(frames[:1], ["/asyncio/locks.py", *_NETWORK_PATHS])


def is_heartbeat(frames: Frames) -> bool:
    """Return whether a thread or task rests in its outermost function, as a heartbeat does."""
    user_frame = find_user_frame(frames)
    if user_frame is None or not re.search(_TIMED_REST_PATTERN, user_frame.code):
        return False
    callers = frames[frames.index(user_frame) + 1 :]
    return all(caller.file.endswith("/threading.py") for caller in callers)


def is_waiting_for_network(frames: Frames) -> bool:
    """Return whether the thread or task waits at a socket, as for the answer to a request."""
    return _is_in_library(frames, _NETWORK_PATHS) or (bool(frames) and ".recv" in frames[0].code)


def is_listening(frames: Frames) -> bool:
    """Return whether the thread only waits for events, and leaves the work to tasks or threads."""
    return is_in_idle_event_loop(frames) or _is_in_library(frames[:2], ["/socketserver.py"])


def is_in_idle_event_loop(frames: Frames) -> bool:
    """Return whether the thread runs an event loop in which all tasks are waiting."""
    # With uvloop, the innermost Python frame is that of asyncio's runner.
    return _is_in_library(frames[:2], _EVENT_LOOP_PATHS)


def is_blocking_event_loop(frames: Frames) -> bool:
    """Return whether the thread runs the user's code in an event loop, so that no task can run."""
    inner_frames = list(takewhile(lambda frame: "/asyncio/" not in frame.file, frames))
    return len(inner_frames) < len(frames) and find_user_frame(inner_frames) is not None


def drop_inherited_frames(frames: Frames) -> Frames:
    """Return a child process's frames without those that it has inherited through a fork."""
    starting_files = tuple(f"{library}process.py" for library in _PROCESS_LIBRARIES)
    return list(takewhile(lambda frame: not frame.file.endswith(starting_files), frames))


def has_moved_on(stacks: Sequence[Frames]) -> bool:
    """Return whether the stacks of one thread at several moments show that it gets ahead.

    A loop that polls and sleeps changes its line, and now and then it is inside the function that
    polls. That does not count. The thread must have left one function and entered another.
    """
    paths = [[(frame.file, frame.function) for frame in reversed(frames)] for frames in stacks]
    longest_path = max(paths, key=len, default=[])
    return any(path != longest_path[: len(path)] for path in paths)


def list_common_frames(stacks: Sequence[Frames]) -> Frames:
    """Return the outer frames of the last stack, as far as all stacks are in the same functions."""
    common: list[StackFrame] = []
    for frames_at_depth in zip(*map(reversed, stacks), strict=False):
        if len({frame.function for frame in frames_at_depth}) > 1:
            break
        common.insert(0, frames_at_depth[-1])
    return common


def find_lasting_function(stacks: Sequence[Frames]) -> str | None:
    """Return the innermost of the user's functions that a thread was in at all these moments."""
    frames = list_common_frames([list_user_frames(frames) for frames in stacks])
    # Names such as "<module>", "<lambda>" and "<genexpr>" tell the user nothing.
    return next((frame.function for frame in frames if not frame.function.startswith("<")), None)


def _is_in_function(frames: Frames, path: str, function: str) -> bool:
    """Return whether a library's function was entered since the user's code last ran."""
    library_frames = takewhile(lambda frame: not frame.is_user, frames)
    return any(frame.function == function and path in frame.file for frame in library_frames)


def _is_in_library(frames: Frames, paths: Sequence[str]) -> bool:
    """Return whether a file with one of `paths` was entered since the user's code last ran."""
    library_frames = takewhile(lambda frame: not frame.is_user, frames)
    return any(path in frame.file for frame in library_frames for path in paths)
