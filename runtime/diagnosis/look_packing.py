"""Pack a look for sending, so that equal stacks and shared lists of awaited workers travel once.

The ranks of a role mostly have the same stacks, and so have the threads of a pool. Unpacked, the
stacks of 512 workers would be tens of megabytes, and decoding them would hold up an agent's loop.
If half of the ranks wait for the other half, their lists would grow with the square of the ranks.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

from msgspec import field
from msgspec.structs import replace

from runtime.base.messages import Payload
from runtime.diagnosis.looks import JobLook, WorkerLook
from runtime.diagnosis.worker_state import StackFrame, ThreadStack

_Frames = tuple[StackFrame, ...]
_Names = tuple[str, ...]


class PackedLook(Payload):
    """A `JobLook` whose frames are stored apart from it, each of them once."""

    look: JobLook
    """The look, in which all stacks have no frames, and all waits are on nobody."""
    frames: list[StackFrame]
    distinct_stacks: list[tuple[int, ...]]
    """Each distinct stack, as indices into `frames`."""
    stack_indices: list[int]
    """For each stack of `look` in turn, its index in `distinct_stacks`."""
    awaited_lists: list[_Names] = field(default_factory=list)
    awaited_indices: list[int] = field(default_factory=list)
    """For each wait of `look` in turn, the index of its `on` in `awaited_lists`."""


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

    bare_look = _replace_shared_parts(look, take_out, lambda _: ())
    packed = PackedLook(bare_look, list(frame_indices), list(distinct_stacks), stack_indices)

    awaited = [wait.on for worker in look.workers for wait in worker.state.waits]
    lists_by_identity = {id(names): names for names in awaited}
    list_indices = {identity: index for index, identity in enumerate(lists_by_identity)}
    packed.awaited_lists = list(lists_by_identity.values())
    packed.awaited_indices = [list_indices[id(names)] for names in awaited]
    return packed


def unpack_look(packed: PackedLook) -> JobLook:
    """Return the look that `pack_look` was given."""
    stacks = [tuple(packed.frames[index] for index in stack) for stack in packed.distinct_stacks]
    stack_indices = iter(packed.stack_indices)
    # A look that an earlier version has recorded has no indices, and its waits keep their lists.
    awaited = (packed.awaited_lists[index] for index in packed.awaited_indices)
    return _replace_shared_parts(
        packed.look, lambda _: stacks[next(stack_indices)], lambda names: next(awaited, names)
    )


def _replace_shared_parts(
    look: JobLook,
    convert_frames: Callable[[_Frames], _Frames],
    convert_awaited: Callable[[_Names], _Names],
) -> JobLook:
    """Return a look in which the frames of each stack and the `on` of each wait are converted."""

    def convert_stacks(stacks: tuple[ThreadStack, ...]) -> tuple[ThreadStack, ...]:
        return tuple(
            dataclasses.replace(each, frames=convert_frames(each.frames)) for each in stacks
        )

    def convert_worker(worker: WorkerLook) -> WorkerLook:
        stacks = convert_stacks(worker.state.stacks)
        waits = [dataclasses.replace(old, on=convert_awaited(old.on)) for old in worker.state.waits]
        state = dataclasses.replace(worker.state, stacks=stacks, waits=tuple(waits))
        children = [replace(old, stacks=convert_stacks(old.stacks)) for old in worker.children]
        return replace(worker, state=state, children=tuple(children))

    return replace(look, workers=[convert_worker(worker) for worker in look.workers])
