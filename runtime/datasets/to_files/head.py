"""Choose the rows of an output's first file, the *head*, and keep its hidden copy.

The head only grows, so the newest copy begins with every earlier one, which can then be removed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from contextlib import suppress
from itertools import batched

from runtime.datasets.to_files.columns import ColumnTypes, Kinds, find_lossy_casts
from runtime.errors import MisuseError
from runtime.storage.store import Store, put

_MAX_BYTES = 10 << 20
"""`datasets` looks no further for the columns' types."""
_MAX_BYTES_AGAINST_CASTS = 8 << 20
"""Every row may have a timestamp, and such rows have to leave room for rows with a new type."""
_INPUTS_PER_CHUNK = 128


class Head:
    """The head whose copy in `records` has this name. With None, the output has no head."""

    def __init__(self, records: Store, name: str | None) -> None:
        self._records = records
        self.name = name
        content = read_copy(records, name) if name else b""
        self.content = bytearray(content)
        self._types = ColumnTypes()
        self._types.add(content)

    def divert(self, all_lines: Iterable[bytes]) -> list[bytes]:
        """Take the inputs whose rows belong in the head, and store a copy. Return the others."""
        old_size = len(self.content)
        others = list(all_lines)
        if self.name is not None and old_size < _MAX_BYTES:
            others = self._take_all(others)
        if len(self.content) > old_size:
            self.name = _name_copy(hashlib.sha256(self.content))
            put(self._records, self.name, [bytes(self.content)])
        # Leave the chunks apart, since the page faults of one large copy cost more than its bytes.
        return list(filter(None, map(b"".join, batched(others, _INPUTS_PER_CHUNK))))

    def remove_old_copies(self) -> None:
        """Remove the copies with which this head begins. Any other may be another writer's."""
        for name in _list_copies(self._records):
            with suppress(FileNotFoundError, PermissionError):  # A bucket may forbid deleting.
                if name != self.name and self.content.startswith(self._records.read(name)):
                    self._records.remove(name)

    def _take_all(self, all_lines: list[bytes]) -> list[bytes]:
        others: list[bytes] = []
        other_kinds = Kinds()
        for chunk in map(list, batched(all_lines, _INPUTS_PER_CHUNK)):
            kinds = self._types.find_kinds(b"".join(chunk))
            if not kinds <= self._types.seen:
                chunk = [lines for lines in chunk if not self._take_if_new(lines)]
                kinds = self._types.find_kinds(b"".join(chunk))
            others += chunk
            other_kinds |= kinds
        if find_lossy_casts(other_kinds) <= other_kinds:
            return others
        # Write no part in which a column has only dates, since any later row may make that column
        # one of text. `datasets` would then read "2024-05-01" as "2024-05-01 00:00:00".
        return [lines for lines in others if not self._take_if_lossy(lines)]

    def _take_if_new(self, lines: bytes) -> bool:
        if len(self.content) >= _MAX_BYTES or self._types.find_kinds(lines) <= self._types.seen:
            return False
        self._types.add(lines)
        self.content += lines
        return True

    def _take_if_lossy(self, lines: bytes) -> bool:
        has_room = len(self.content) < _MAX_BYTES_AGAINST_CASTS
        if not has_room or not find_lossy_casts(self._types.find_kinds(lines)):
            return False
        self.content += lines
        return True


def read_copy(records: Store, name: str) -> bytes:
    """Return the head that a record names, which may be the beginning of a later copy."""
    with suppress(FileNotFoundError):
        return records.read(name)
    for later_name in _list_copies(records):
        try:
            lines = records.read(later_name).splitlines(keepends=True)
        except FileNotFoundError:
            return read_copy(records, name)  # Another writer has just replaced that copy.
        digest = hashlib.sha256()
        for count, line in enumerate(lines, 1):
            digest.update(line)
            if _name_copy(digest) == name:
                return b"".join(lines[:count])
    raise MisuseError(f"{records.path} lacks {name}: put that file back, or give another folder")


def _list_copies(records: Store) -> list[str]:
    return records.list_files_recursively("head-")


def _name_copy(digest: hashlib._Hash) -> str:
    return f"head-{digest.hexdigest()[:32]}"
