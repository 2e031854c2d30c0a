"""Turn one worker's stacks into the document for its panel on the page."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from runtime.diagnosis.looks import JobLook
from runtime.diagnosis.stack_clues import runs_user_code, sort_by_interest
from runtime.diagnosis.verdicts import Verdict
from runtime.diagnosis.worker_state import StackFrame, ThreadStack

_MAX_STACKS = 100
_MAX_UNFOLDED_STACKS = 3


def build_stacks(look: JobLook, job_id: str) -> dict[str, Any]:
    """Return the document `stack.json` from a look at one worker."""
    if not look.workers:
        note = "The worker has no process at the moment."
        if look.silent_hosts:
            note = "The agent of the worker's host does not answer."
        return {"is_live": True, "stacks": [], "notes": [note]}

    worker = look.workers[0]
    notes = [f"The process is {worker.process_state}.", worker.stack_problem]
    stacks = _describe_stacks(worker.state.stacks, "")
    for child in worker.children:
        child_name = f"child {child.name}, pid {child.pid}"
        stacks += _describe_stacks(child.stacks, f"{child_name}: ")
        if child.stack_problem:
            notes.append(f"{child_name} is {child.process_state}: {child.stack_problem}")
    if len(stacks) > _MAX_STACKS:
        command = f"peer-runtime stack {job_id}"
        notes.append(f"{len(stacks) - _MAX_STACKS} more stacks are shown by `{command}`.")
    return {"is_live": True, "stacks": stacks[:_MAX_STACKS], "notes": list(filter(None, notes))}


def build_recorded_stacks(verdict: Verdict, worker: str) -> dict[str, Any]:
    """Return `stack.json` from the frames that the last verdict on a job has kept."""
    frames: list[StackFrame] = []
    for wait in verdict.waits:
        if wait.worker == worker and wait.frame is not None:
            frames = [wait.frame]
    for culprit in verdict.culprits:
        if culprit.worker == worker and culprit.frames:
            frames = list(culprit.frames)
    if not frames:
        note = "No stack of this worker was recorded."
        return {"is_live": False, "stacks": [], "notes": [note]}
    stack = {"title": "as recorded in the verdict", "frames": frames, "is_open": True}
    return {"is_live": False, "stacks": [stack], "notes": []}


def _describe_stacks(stacks: Sequence[ThreadStack], title_prefix: str) -> list[dict[str, Any]]:
    """Describe the stacks of one process. Those that run the user's code come first, unfolded."""
    descriptions = []
    for position, stack in enumerate(sort_by_interest(stacks)):
        kind = "task" if stack.is_task else "thread"
        title = "main thread" if stack.is_main else f"{kind} {stack.name}"
        if stack.holds_gil:
            title += ", holds the GIL"
        is_open = position == 0 or (runs_user_code(stack) and position < _MAX_UNFOLDED_STACKS)
        descriptions.append(
            {"title": title_prefix + title, "frames": stack.frames, "is_open": is_open}
        )
    return descriptions
