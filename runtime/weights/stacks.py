"""Read the same box of many tensors of a source, in one step where they lie together."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from runtime.base.tensors.geometry import Box
from runtime.base.tensors.local_shards import is_storage_freed
from runtime.weights.planning.lanes import SMALL_PIECE_BYTES
from runtime.weights.planning.layouts import StackedLayout

Stack = torch.Tensor | list[torch.Tensor]
"""One box of all tensors of a kind, by row. A sender's copy has it as a single tensor."""


class TensorStacks:
    """A source's tensors. `stacks[k][b]` has box `b` of kind `k`.

    The methods take the kind, the box of the pieces, and the rows of their tensors. They raise
    `RuntimeError` if one of those was freed, since reading it would crash.
    """

    def __init__(self, layout: StackedLayout, stacks: Sequence[Sequence[Stack]]) -> None:
        self.layout = layout
        self.stacks = stacks
        self._places: dict[tuple[int, Box], tuple[Stack, tuple[slice, ...]]] = {}

    def list_views(self, kind: int, box: Box, rows: list[int]) -> Sequence[torch.Tensor]:
        """Return a view of each piece."""
        stack, index = self._locate(kind, box)
        if isinstance(stack, torch.Tensor):
            if _are_consecutive(rows):
                return stack[rows[0] : rows[-1] + 1].unbind()
            return [stack[row] for row in rows]

        for row in rows:
            if is_storage_freed(stack[row]):
                raise RuntimeError(f"the memory of {self._find_name(kind, row)!r} has been freed")
        return [stack[row][index] if index else stack[row] for row in rows]

    def find_joint_view(self, kind: int, box: Box, rows: list[int]) -> torch.Tensor | None:
        """Return one view whose first dimension goes through the pieces, if there is such."""
        stack, _ = self._locate(kind, box)
        if isinstance(stack, torch.Tensor) and _are_consecutive(rows):
            return stack[rows[0] : rows[-1] + 1]
        if len(rows) == 1:
            return self.list_views(kind, box, rows)[0].unsqueeze(0)
        return None

    def copy_pieces(self, kind: int, box: Box, rows: list[int], target: torch.Tensor) -> None:
        """Copy piece `k` to `target[k]`."""
        joint_view = self.find_joint_view(kind, box, rows)
        stack, _ = self._locate(kind, box)
        if joint_view is not None:
            target.copy_(joint_view)
        elif isinstance(stack, torch.Tensor) and box.size * stack.itemsize <= SMALL_PIECE_BYTES:
            # Select from a view as bytes, since `index_select` has no kernel for some dtypes.
            as_bytes = stack.unsqueeze(-1).view(torch.uint8)
            selected = as_bytes.index_select(0, torch.tensor(rows, device="cpu"))
            target.copy_(selected.view(stack.dtype).squeeze(-1))
        else:
            for part, view in zip(target.unbind(), self.list_views(kind, box, rows), strict=True):
                part.copy_(view)

    def _locate(self, kind: int, box: Box) -> tuple[Stack, tuple[slice, ...]]:
        """Return the stack in which a box lies, and the index that is still to apply to a row."""
        place = self._places.get((kind, box))
        if place is not None:
            return place
        for held, stack in zip(self.layout.kinds[kind].boxes, self.stacks[kind], strict=True):
            if not held.contains(box):
                continue
            index = () if held == box else box.slices(within=held)
            if isinstance(stack, torch.Tensor):
                place = (stack[(slice(None), *index)], ())
            else:
                place = (stack, index)
            self._places[kind, box] = place
            return place
        raise KeyError(f"this rank does not hold {box} of {self._find_name(kind, 0)!r}")

    def _find_name(self, kind: int, row: int) -> str:
        entries = self.layout.inventory.items()
        return next(name for name, entry in entries if (entry.kind, entry.row) == (kind, row))


def _are_consecutive(rows: list[int]) -> bool:
    return rows == list(range(rows[0], rows[0] + len(rows)))
