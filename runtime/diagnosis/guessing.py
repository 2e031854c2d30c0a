"""Guess from stacks alone which ranks hold up the others, where no recorded wait tells it."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from runtime.diagnosis import stack_clues
from runtime.diagnosis.strands import Strand


def guess_culprits(strands: Sequence[Strand]) -> list[Strand]:
    """Return the strands that differ from the others. If all are alike, return them all."""
    frozen = [strand for strand in strands if strand.worker.is_frozen]
    not_waiting = [
        strand for strand in strands if not strand.is_communicating and not strand.own_waits
    ]
    # Prefer a frozen rank that still exists to one that has exited, which may just have finished
    # its work.
    frozen_and_present = [strand for strand in frozen if not strand.worker.has_exited]
    at_work = [strand for strand in not_waiting if not strand.worker.has_exited]
    at_work = [strand for strand in at_work if not strand.is_idle]
    # Prefer strands whose current line does not look like a wait. A line such as
    # `irecv(...).wait()` does not prove that a rank is only waiting, but any other line is a better
    # guess.
    likeliest = [strand for strand in at_work if not stack_clues.reads_like_wait(strand.frames)]
    candidates = frozen_and_present or likeliest or at_work or frozen or not_waiting or strands

    strands_by_place = defaultdict(list)
    for strand in candidates:
        strands_by_place[_identify_place(strand)].append(strand)
    fewest = min(map(len, strands_by_place.values()), default=0)
    return [strand for same in strands_by_place.values() if len(same) == fewest for strand in same]


def list_minority[T](sides: Sequence[Sequence[T]]) -> list[T]:
    """Return the members of all sides but the largest, or of all sides if none is the largest."""
    ordered_sides = sorted(sides, key=len)
    if len(ordered_sides) > 1 and len(ordered_sides[-1]) > len(ordered_sides[-2]):
        ordered_sides.pop()
    return [member for side in ordered_sides for member in side]


def _identify_place(strand: Strand) -> tuple[tuple[str, int], ...]:
    """Return the functions and lines of a stack. Files are left out, as hosts' paths may differ."""
    if strand.worker.is_frozen:
        return ()
    frames = strand.frames
    if stack_clues.is_blocked(frames):
        # Leave out the frames of Python's own blocking code. It often wakes up to poll, so its
        # lines differ between ranks by chance.
        frames = [*stack_clues.list_framework_frames(frames), *stack_clues.list_user_frames(frames)]
    return tuple((frame.function, frame.line) for frame in frames)
