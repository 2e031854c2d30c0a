"""`NamedSharding`: ranks in a grid whose axes have names."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from runtime.errors import MisuseError, suggest_name


class NamedSharding:
    """`NamedSharding([[0, 1], [2, 3]], ["dp", "tp"])`. It has `layout` (an array), `names`, `shape` (by name), `ndim` and `size`."""

    def __init__(self, layout: Any, names: Sequence[str]) -> None:
        import numpy as np

        try:
            self.layout = np.array(layout.tolist() if hasattr(layout, "tolist") else layout)
        except ValueError:
            raise MisuseError("the rows of a layout must have one length") from None
        self.names = [names] if isinstance(names, str) else list(names)
        self.ndim, self.size = self.layout.ndim, self.layout.size
        if (
            self.layout.dtype.kind not in "iu"
            or len(set(self.layout.flat)) < self.size
            or self.layout.min() < 0
        ):
            raise MisuseError(
                f"a layout holds ranks, whole numbers from 0, each once: {layout!r:.100}"
            )
        if not len(self.names) == len(set(self.names)) == self.ndim:
            raise MisuseError(
                f"a layout of {self.ndim} axes needs as many different names, not {self.names}"
            )
        self.layout.flags.writeable = False
        self.shape = dict(zip(self.names, self.layout.shape, strict=True))
        self._coords = {int(rank): at for at, rank in np.ndenumerate(self.layout)}

    def get_axis_index(self, name: str) -> int:
        """Raises `MisuseError` for a name that it does not have, as the other methods do."""
        if name not in self.names:
            raise MisuseError(
                f"no axis {name!r}{suggest_name(str(name), self.names)}; there are {', '.join(self.names)}"
            )
        return self.names.index(name)

    def get_axis_size(self, name: str) -> int:
        """Its length."""
        return int(self.layout.shape[self.get_axis_index(name)])

    def get_worker_coords(self, worker_id: int) -> dict[str, int]:
        """Where a rank is, by axis."""
        if worker_id not in self._coords:
            raise MisuseError(f"rank {worker_id!r} is not in {self}")
        return dict(zip(self.names, self._coords[worker_id], strict=True))

    def get_ranks_by_coord(self, /, **coords: int) -> list[int]:
        """The ranks at these coordinates, sorted; none for one outside."""
        return sorted(map(int, self._at(coords).flat)) if self._holds(coords) else []

    def get_ranks(self, /, **coords: int) -> NamedSharding | int:
        """The grid of the other axes there; the rank if there is no other."""
        if not self._holds(coords):
            raise MisuseError(f"{coords} is outside of {self}")
        rest = [name for name in self.names if name not in coords]
        return NamedSharding(self._at(coords), rest) if rest else int(self._at(coords))

    def _holds(self, coords: dict[str, int]) -> bool:
        return not [
            name for name, index in coords.items() if index not in range(self.get_axis_size(name))
        ]

    def _at(self, coords: dict[str, int]) -> Any:
        return self.layout[tuple(coords.get(name, slice(None)) for name in self.names)]

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, NamedSharding):
            return False
        return self.names == other.names and self._coords == other._coords

    def __repr__(self) -> str:
        return f"NamedSharding({self.shape})"
