"""Decide which datasets have their converted copies kept ready before they are read.

Datasets that are registered with no reading in between, such as the sources of a blend, share the
cache's room. Otherwise each would evict the one before it, at every launch. Once reading has begun,
the next dataset has all of the room again, as the next stage of a curriculum needs.
"""

from __future__ import annotations

import mmap
from collections.abc import Sequence

from runtime.datasets.cache.folders import Cache


class _Reservations:
    """The room that this process has given to datasets in one cache, until one is read."""

    def __init__(self) -> None:
        self.bytes_by_files: dict[frozenset[str], int] = {}
        """The size of each dataset's copies. Files that are registered again count once."""
        # Keep the flag in shared memory, since a forked worker of a `DataLoader` may be the reader
        # that sets it.
        self._read_flag = mmap.mmap(-1, 1)

    @property
    def has_reading_begun(self) -> bool:
        return self._read_flag[0] == 1

    def note_reading(self) -> None:
        self._read_flag[0] = 1


_reservations_by_folder: dict[str, _Reservations] = {}


class CopyBudget:
    """The room in the cache for the copies of the dataset that has the files `paths`."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._cache = Cache()
        self._files = frozenset(paths)
        reservations = _reservations_by_folder.get(self._cache.path)
        if reservations is None or reservations.has_reading_begun:
            reservations = _reservations_by_folder[self._cache.path] = _Reservations()
        self._reservations = reservations

        # Subtract the room that other datasets have reserved only if this dataset has several
        # files. A single file must be cached in any case, since the first step needs it.
        self._reserved_bytes = 0
        if len(paths) > 1:
            sizes = reservations.bytes_by_files
            self._reserved_bytes = sum(sizes.values()) - sizes.get(self._files, 0)

    def can_hold(self, size: int) -> bool:
        """Return whether copies of `size` bytes in all fit beside those of the earlier datasets."""
        return self._cache.can_hold(self._reserved_bytes + size)

    def reserve(self, size: int) -> bool:
        """Take the room for copies of `size` bytes in all, if they fit. Return whether they do."""
        has_room = self.can_hold(size)
        if has_room:
            self._reservations.bytes_by_files[self._files] = size
        return has_room


def note_reading() -> None:
    """Let the datasets that were registered so far no longer count against later ones."""
    for reservations in list(_reservations_by_folder.values()):
        reservations.note_reading()
