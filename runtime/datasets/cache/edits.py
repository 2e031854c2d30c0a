"""Refuse a file that is edited within an epoch, and tell that from a `touch` or a new copy."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable

from runtime.datasets.cache import fetching
from runtime.datasets.cache.folders import Cache
from runtime.datasets.cache.parts import FilePart, FileVersion, ignore_progress
from runtime.datasets.files.storage import Stamp
from runtime.errors import DatasetError


class EditCheck:
    """Remembers the digests of the parts that a reader has loaded in one epoch."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache
        self._stamps_by_path: dict[str, Stamp] = {}
        self._digests_by_path = defaultdict[str, dict[range, str]](dict)
        """For each file, the digests of its parts, by the numbers of their samples."""

    def note_part(self, path: str, numbers: range, digest: str | None) -> None:
        """Remember a part. The index in a pickle of an earlier release has no `digest`."""
        if digest is not None:
            self._digests_by_path[path][numbers] = digest

    def refuse_edit(self, file: FileVersion, find_part: Callable[[range], FilePart]) -> None:
        """Raise `DatasetError` if this version of a file differs in what was read of it before.

        `find_part` returns the part of this version whose digest covers the given samples.
        """
        if self._stamps_by_path.setdefault(file.path, file.stamp) == file.stamp:
            return
        digests = self._digests_by_path[file.path]
        digests_by_part = {find_part(numbers): digest for numbers, digest in digests.items()}
        for part, digest in digests_by_part.items():
            loaded = fetching.load_part(self._cache, part, ignore_progress, wait=True)
            if loaded.entry.notes["how"]["content"] != digest:
                raise DatasetError(
                    f"{file.path} has changed within an epoch, so rows would be repeated or "
                    "missed. Restore the file, or start the dataset over",
                    file.path,
                )
        self._stamps_by_path[file.path] = file.stamp
