"""Tell whether a strand that others wait for is busy or stuck, and describe what was seen."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from runtime.base.text.phrases import format_duration
from runtime.diagnosis import stack_clues
from runtime.diagnosis.activity import (
    IDLE_CPU_PERCENT,
    is_phase_overdue,
    is_silent_server,
    measure_own_standstill,
)
from runtime.diagnosis.children import find_awaited_child, list_child_frames
from runtime.diagnosis.looks import WorkerLook
from runtime.diagnosis.observations import EXITED, ObservedWorker
from runtime.diagnosis.stack_clues import Frames
from runtime.diagnosis.strands import Strand
from runtime.diagnosis.verdicts import Culprit
from runtime.diagnosis.worker_state import StackFrame

# This must be well above zero, since even a sleeping worker uses a few percent of a core to answer
# our requests for its stacks.
_COMPUTING_CPU_PERCENT = 20.0
_WORKING_IO_BYTES_PER_S = 50_000
"""Heartbeats, logs and the polling of a lock move less than this."""
_MAX_FRAMES_OF_AWAITED = 3
_MAX_OTHER_FRAMES = 3
_RECENT_OUTPUT_S = 30.0


def find_sign_of_work(strand: Strand, stalled_s: float) -> str:
    """Return what shows that a strand is busy, such as "prints", or "" if nothing does.

    `stalled_s` is how long the others have been waiting.
    """
    worker = strand.worker
    activity = worker.activity
    if worker.is_halted or is_phase_overdue(activity):
        return ""
    if activity.phase and activity.phase_timeout_s is not None:
        return f"is in the phase '{activity.phase}'"
    if stack_clues.is_in_debugger(strand.frames):
        return "is in the debugger"
    if worker.io_bytes_per_s >= _WORKING_IO_BYTES_PER_S and not worker.collectives:
        return "reads or writes"
    if strand.is_communicating or strand.own_waits or worker.collectives:
        # The strand is waiting. Do not take its CPU use for work, since NCCL and gloo may spin
        # while they wait.
        return ""
    if activity.phase:  # Check this after the waits, or a phase without an end could hide a hang.
        return f"is in the phase '{activity.phase}'"
    if stack_clues.has_moved_on(trace_frames(strand)):
        return "its stack changes"
    if worker.is_frozen:
        return ""
    if activity.server_address is not None and not is_silent_server(activity):
        return "answers its health check"
    if worker.has_made_progress:
        if strand.call is not None and strand.call.seconds >= worker.observed_s:
            # This call has been running all the time that we have watched. The worker's progress,
            # output and CPU time may all come from its other calls, so they prove nothing.
            return ""
        # Count the worker's progress only if this strand serves calls, or the worker's own work has
        # moved recently. Another thread may serve calls or move queue items while the script's
        # steps have stopped.
        has_got_on = measure_own_standstill(activity) < max(stalled_s / 2, worker.observed_s)
        if strand.is_serving or (has_got_on and not worker.has_only_served_calls):
            return "makes progress"

    if _is_printing(worker, stalled_s) and not _may_be_heartbeat_that_prints(strand):
        return "prints"
    if _is_computing(worker) and not _is_waiting_for_gpu(strand):
        return "computes"
    child = find_awaited_child(strand)
    is_child_stuck = child is not None and child.cpu_percent < _COMPUTING_CPU_PERCENT
    if not is_child_stuck and all(map(_has_computing_child, worker.looks)):
        return "a child process computes"
    return ""


def describe_culprit(strand: Strand, remark: str = "") -> Culprit:
    """Describe a strand's process and line. `remark` is added to what was seen."""
    worker = strand.worker
    activity = worker.activity
    frames: tuple[StackFrame, ...] = ()
    for stack in strand.chain:
        # Take only a few frames from each of the threads or tasks that wait for one another
        # (`chain`). The screen has room for few, and the line that waits must be among them.
        frames = stack_clues.list_user_frames(stack.frames)[:_MAX_FRAMES_OF_AWAITED] + frames
    if len(strand.chain) == 1:
        frames = stack_clues.list_user_frames(strand.frames)
    details = _list_details(strand)
    child = find_awaited_child(strand)
    # Keep only the frames that all samples share. If a stack changes, only its constant outer part
    # tells what takes so long.
    innermost_frames = stack_clues.list_common_frames(trace_frames(strand))
    if child is not None:
        innermost_frames = list_child_frames(child)
        frames = stack_clues.list_user_frames(innermost_frames)[:_MAX_FRAMES_OF_AWAITED] + frames
        details.append(f"waits for its child {child.name} (pid {child.pid}, {child.process_state})")

    culprit = Culprit(
        worker=worker.name,
        host=activity.host,
        pid=activity.pid or None,
        state=_describe_process(worker),
        detail=", ".join(filter(None, [*details, remark])),
        other_frames=_list_other_frames(strand, frames),
        inside=stack_clues.describe_framework_calls(innermost_frames),
    )
    culprit.set_frames(frames)
    return culprit


def describe_errors(strands: Iterable[Strand]) -> list[str]:
    """Return notes on the first two exceptions that these strands are stuck with."""
    names_by_error: dict[str, list[str]] = {}
    for strand in strands:
        for stack in (strand.own_stack, strand.stack, strand.worker.main_stack):
            if stack is not None and stack.error:
                names_by_error.setdefault(stack.error, []).append(strand.worker.name)
    return [f"{names[0]} {error}" for error, names in names_by_error.items()][:2]


def describe_branches(strands: Sequence[Strand]) -> list[str]:
    """Return a note on where in a framework the stacks of the first two strands differ."""
    first, second, *_ = strands
    first_branch = stack_clues.describe_branch(first.frames, second.frames)
    second_branch = stack_clues.describe_branch(second.frames, first.frames)
    if not first_branch or not second_branch:
        return []
    return [
        f"the stacks diverge where {first.worker.name} has entered {first_branch}, and "
        f"{second.worker.name} {second_branch}"
    ]


def trace_frames(strand: Strand) -> list[Frames]:
    """Return the strand's frames in each look that has them."""
    if strand.stack is None:
        return []
    return [stack.frames for stack in strand.worker.trace_stack(strand.stack)]


def explain_missing_lines(strand: Strand) -> str:
    """Say why the line of a strand or of the child that it waits for is unknown, or return ""."""
    look = strand.worker.looks[-1]
    if not strand.frames and look.stack_problem:
        return f"{strand.worker.name} has no stack: {look.stack_problem}"
    if stack_clues.is_waiting_for_child(strand.frames) and find_awaited_child(strand) is None:
        for child in strand.worker.children:
            if child.stack_problem:
                who = f"{child.name} (pid {child.pid}), a child of {strand.worker.name},"
                return f"{who} has no stack: {child.stack_problem}"
    return ""


def _list_other_frames(strand: Strand, shown: Frames) -> tuple[StackFrame, ...]:
    """Return where a few children, threads and tasks stand. One may be what the strand needs."""
    stacks = sorted(strand.other_stacks, key=lambda stack: stack_clues.is_heartbeat(stack.frames))
    others = [*map(list_child_frames, strand.worker.children), *(each.frames for each in stacks)]
    frames = dict.fromkeys(map(stack_clues.find_user_frame, others))
    return tuple(frame for frame in frames if frame and frame not in shown)[:_MAX_OTHER_FRAMES]


def _describe_process(worker: ObservedWorker) -> str:
    process_state = worker.looks[-1].process_state
    if worker.absence:
        return worker.absence
    if process_state == "gone":
        return EXITED
    if worker.is_frozen and process_state in ("running", "asleep"):
        return "holds the GIL"
    return process_state


def _list_details(strand: Strand) -> list[str]:
    worker = strand.worker
    activity = worker.activity
    look = worker.looks[-1]
    if worker.is_halted:
        return []
    details = []
    if look.process_state == "in the kernel" and look.kernel_function:
        details.append(f"at {look.kernel_function}")
    if activity.cpu_percent < IDLE_CPU_PERCENT:
        details.append("no CPU")
    else:
        details.append(f"{activity.cpu_percent:.0f} % CPU")

    stacks = trace_frames(strand)
    lines = [stack_clues.find_user_frame(frames) for frames in stacks]
    is_at_one_line = len(lines) > 1 and len(set(lines)) == 1 and lines[0] is not None
    if strand.is_idle:
        details.append("runs none of your code")
    elif is_at_one_line and not stack_clues.has_moved_on(stacks):
        details.append(f"same line in {len(lines)} samples")
    elif strand.stack is not None and strand.frames and not any(lines):
        details.append(f"{strand.stack.name} is at {stack_clues.format_place(strand.frames[0])}")
    if _is_computing(worker) and _is_waiting_for_gpu(strand):
        details.append("may be waiting for its GPU")
    if is_silent_server(activity):
        silence = format_duration(activity.unanswered_s)
        details.append(f"has not answered its health check for {silence}")
    if is_phase_overdue(activity):
        limit = format_duration(activity.phase_timeout_s or 0)
        details.append(f"the phase '{activity.phase}' is over its limit of {limit}")
    return details


def _is_printing(worker: ObservedWorker, stalled_s: float) -> bool:
    output_age_s = worker.activity.output_age_s
    # Count only output from the second half of the stall. What a worker has printed just before it
    # got stuck is no sign of work.
    return output_age_s is not None and output_age_s < min(_RECENT_OUTPUT_S, stalled_s / 2)


def _has_stood_at_one_line(strand: Strand) -> bool:
    stacks = trace_frames(strand)
    return len(stacks) > 1 and all(frames == stacks[0] for frames in stacks)


def _may_be_heartbeat_that_prints(strand: Strand) -> bool:
    has_heartbeat = any(stack_clues.is_heartbeat(stack.frames) for stack in strand.other_stacks)
    return has_heartbeat and _has_stood_at_one_line(strand)


def _is_waiting_for_gpu(strand: Strand) -> bool:
    """Return whether a strand's CPU time may be that of CUDA, which spins while it waits."""
    return strand.worker.state.has_started_cuda and _has_stood_at_one_line(strand)


def _is_computing(worker: ObservedWorker) -> bool:
    lowest_percent = min(look.activity.cpu_percent for look in worker.looks)
    # Use a lower threshold for a process that was runnable in every sample. On a crowded host, a
    # process that computes gets only a small share of a core.
    is_always_running = all(look.process_state == "running" for look in worker.looks)
    if is_always_running and len(worker.looks) > 1:
        return lowest_percent >= IDLE_CPU_PERCENT
    return lowest_percent >= _COMPUTING_CPU_PERCENT


def _has_computing_child(look: WorkerLook) -> bool:
    return any(child.cpu_percent >= _COMPUTING_CPU_PERCENT for child in look.children)
