"""Pack a look for sending, so that equal stacks travel once.

The ranks of a role mostly have the same stacks, and so have the threads of a pool. Unpacked, the
stacks of 512 workers would be tens of megabytes, and decoding them would hold up an agent's loop.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from msgspec.structs import replace

from runtime.base.messages import Payload
from runtime.diagnosis.looks import JobLook, WorkerLook
from runtime.diagnosis.worker_state import StackFrame, ThreadStack

_Frames = tuple[StackFrame, ...]


class PackedLook(Payload):
    """A `JobLook` whose frames are stored apart from it, each of them once."""

    look: JobLook
    """The look, in which all stacks have no frames."""
    frames: list[StackFrame]
    distinct_stacks: list[tuple[int, ...]]
    """Each distinct stack, as indices into `frames`."""
    stack_indices: list[int]
    """For each stack of `look` in turn, its index in `distinct_stacks`."""


def pack_look(look: JobLook) -> PackedLook:
    """Return a look in the form in which it is sent."""
    frame_indices: dict[StackFrame, int] = {}
    distinct_stacks: dict[tuple[int, ...], int] = {}
    stack_indices: list[int] = []
    # Look a stack up by its `id` first. If this look was unpacked before, its equal stacks are one
    # object, so their frames need not be compared again.
    index_by_identity: dict[int, int] = {}

    def take_out(frames: _Frames) -> _Frames:
        if id(frames) not in index_by_identity:
            stack = tuple(frame_indices.setdefault(frame, len(frame_indices)) for frame in frames)
            index_by_identity[id(frames)] = distinct_stacks.setdefault(stack, len(distinct_stacks))
        stack_indices.append(index_by_identity[id(frames)])
        return ()

    bare_look = _replace_all_frames(look, take_out)
    return PackedLook(bare_look, list(frame_indices), list(distinct_stacks), stack_indices)


def unpack_look(packed: PackedLook) -> JobLook:
    """Return the look that `pack_look` was given."""
    stacks = [tuple(packed.frames[index] for index in stack) for stack in packed.distinct_stacks]
    stack_indices = iter(packed.stack_indices)
    return _replace_all_frames(packed.look, lambda _: stacks[next(stack_indices)])


def _replace_all_frames(look: JobLook, convert: Callable[[_Frames], _Frames]) -> JobLook:
    """Return a look in which each stack has the frames that `convert` returns for its own."""

    def convert_stacks(stacks: tuple[ThreadStack, ...]) -> tuple[ThreadStack, ...]:
        return tuple(dataclasses.replace(stack, frames=convert(stack.frames)) for stack in stacks)

    def convert_worker(worker: WorkerLook) -> WorkerLook:
        state = dataclasses.replace(worker.state, stacks=convert_stacks(worker.state.stacks))
        children = [replace(old, stacks=convert_stacks(old.stacks)) for old in worker.children]
        return replace(worker, state=state, children=tuple(children))

    return replace(look, workers=[convert_worker(worker) for worker in look.workers])
