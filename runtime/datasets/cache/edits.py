"""Refuse a file that is edited within an epoch, and tell that from a `touch` or a new copy."""

from __future__ import annotations

from collections import defaultdict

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
        self._parts_by_path = defaultdict[str, dict[str, tuple[FilePart, str]]](dict)
        """For each file, its parts and their digests, by the keys of the parts."""

    def note_part(self, part: FilePart, digest: str | None) -> None:
        """Remember a part. The index in a pickle of an earlier release has no `digest`."""
        if digest is not None:
            self._parts_by_path[part.file.path][part.key] = part, digest

    def refuse_edit(self, file: FileVersion) -> None:
        """Raise `DatasetError` if this version of a file differs in what was read of it before."""
        if self._stamps_by_path.setdefault(file.path, file.stamp) == file.stamp:
            return
        # Check each new part only once. All blocks of a file have the whole file as theirs.
        checks = {}
        for earlier, digest in self._parts_by_path[file.path].values():
            part = earlier.find_counterpart(file)
            checks[part.key] = part, digest
        for part, digest in checks.values():
            loaded = fetching.load_part(self._cache, part, ignore_progress, wait=True)
            if loaded.entry.notes["how"]["content"] != digest:
                raise DatasetError(
                    f"{file.path} has changed within an epoch, so rows would be repeated or "
                    "missed. Restore the file, or start the dataset over",
                    file.path,
                )
        self._stamps_by_path[file.path] = file.stamp
