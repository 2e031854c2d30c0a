"""Provide `NamedSharding`: a grid of ranks whose axes have names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from runtime.base.pickles import pickle_by_public_name
from runtime.errors import MisuseError, suggest_name


@pickle_by_public_name
class NamedSharding:
    """A grid of ranks with named axes.

    An example is `NamedSharding([[0, 1], [2, 3]], ["dp", "tp"])`. The attributes are `layout` (an
    array), `names`, `shape` (a dict), `ndim` and `size`. An unknown axis raises `MisuseError`.
    """

    def __init__(self, layout: Any, names: Sequence[str]) -> None:
        import numpy as np

        nested_lists = layout.tolist() if hasattr(layout, "tolist") else layout
        try:
            self.layout = np.array(nested_lists)
        except ValueError:
            raise MisuseError("the rows of a layout must have one length") from None
        self.names = [names] if isinstance(names, str) else list(names)
        self.ndim = self.layout.ndim
        self.size = self.layout.size

        if not _holds_distinct_ranks(self.layout):
            raise MisuseError(
                f"a layout must hold each rank once, as a whole number from 0: {layout!r:.100}"
            )
        if not len(self.names) == len(set(self.names)) == self.ndim:
            raise MisuseError(
                f"a layout of {self.ndim} axes needs as many different names, not {self.names}"
            )
        self.layout.flags.writeable = False
        self.shape = dict(zip(self.names, self.layout.shape, strict=True))
        self._coords = {int(rank): coords for coords, rank in np.ndenumerate(self.layout)}

    def get_axis_index(self, name: str) -> int:
        """Return an axis's position."""
        if name not in self.names:
            suggestion = suggest_name(str(name), self.names)
            raise MisuseError(f"no axis {name!r}{suggestion}; there are {', '.join(self.names)}")
        return self.names.index(name)

    def get_axis_size(self, name: str) -> int:
        """Return an axis's length."""
        return int(self.layout.shape[self.get_axis_index(name)])

    def get_worker_coords(self, worker_id: int) -> dict[str, int]:
        """Return a rank's coordinate on each axis."""
        if worker_id not in self._coords:
            raise MisuseError(f"rank {worker_id!r} is not in {self}")
        return dict(zip(self.names, self._coords[worker_id], strict=True))

    def get_ranks_by_coord(self, /, **coords: int) -> list[int]:
        """Return the sorted ranks at these coordinates, or none if they are outside the grid."""
        if not self._contains_coords(coords):
            return []
        return sorted(map(int, self._select_by_coords(coords).flat))

    def get_ranks(self, /, **coords: int) -> NamedSharding | int:
        """Return the subgrid at these coordinates, or the rank if all axes are given."""
        if not self._contains_coords(coords):
            raise MisuseError(f"{coords} is outside of {self}")
        other_axes = [name for name in self.names if name not in coords]
        if not other_axes:
            return int(self._select_by_coords(coords))
        return NamedSharding(self._select_by_coords(coords), other_axes)

    def _contains_coords(self, coords: dict[str, int]) -> bool:
        # All sizes are looked up first, so that an unknown axis always raises.
        sizes = {name: self.get_axis_size(name) for name in coords}
        return all(index in range(sizes[name]) for name, index in coords.items())

    def _select_by_coords(self, coords: dict[str, int]) -> Any:
        """Index the layout with `coords`, and take the whole of each other axis."""
        index = tuple(coords.get(name, slice(None)) for name in self.names)
        return self.layout[index]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, NamedSharding):
            return False
        return self.names == other.names and self._coords == other._coords

    def __repr__(self) -> str:
        return f"NamedSharding({self.shape})"


def _holds_distinct_ranks(layout: Any) -> bool:
    """Return whether an array holds only whole numbers from 0 on, and each at most once."""
    if layout.dtype.kind not in "iu":
        return False
    return len(set(layout.flat)) == layout.size and bool(layout.min() >= 0)
