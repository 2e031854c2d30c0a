"""Find the child process that a strand waits for, and the stack in it that matters."""

from __future__ import annotations

from runtime.diagnosis import stack_clues
from runtime.diagnosis.looks import ChildLook
from runtime.diagnosis.stack_clues import Frames
from runtime.diagnosis.strands import Strand


def find_awaited_child(strand: Strand) -> ChildLook | None:
    """Return the child that a strand waits for, if one is stopped or has work in hand."""
    if not stack_clues.is_waiting_for_child(strand.frames):
        return None
    children = strand.worker.children
    stopped = [child for child in children if child.process_state == "stopped"]
    at_work = [child for child in children if list_child_frames(child)]

    def rank_child(child: ChildLook) -> tuple[bool, bool, float]:
        return *_rank_by_suspicion(list_child_frames(child)), child.cpu_percent

    return min(stopped or at_work, key=rank_child, default=None)


def list_child_frames(child: ChildLook) -> Frames:
    """Return the frames of the thread that has a child's work in hand, or none if it is idle."""
    stacks = sorted(child.stacks, key=lambda stack: not stack.is_main)
    threads = [stack_clues.drop_inherited_frames(stack.frames) for stack in stacks]
    return min(filter(_has_work, threads), key=_rank_by_suspicion, default=())


def _has_work(frames: Frames) -> bool:
    """Return whether a thread is in the user's code, or in a framework that does not just wait."""
    if stack_clues.find_user_frame(frames) is not None:
        return True
    is_in_framework = bool(stack_clues.list_framework_frames(frames))
    return is_in_framework and not stack_clues.is_blocked(frames)


def _rank_by_suspicion(frames: Frames) -> tuple[bool, bool]:
    """Put the user's code first, and then what does not wait for another thread or process."""
    return stack_clues.find_user_frame(frames) is None, stack_clues.is_blocked(frames)
