"""Write the parts of one output folder, which is its own checkpoint.

A part appears whole under the next free number, and never changes. Before it, a *record* is written
that says which inputs are finished with that part. The record is named after the part's content, so
it counts only once this very part exists. Creating the part is therefore the single step that
commits both. No kill can lose or double a row, and of two writers only one gets the next number.

One file does change: the *head*, whose name sorts first. It has the rows that show the columns'
types (`columns.py`). A record names a hidden copy of the head, so the same step commits those rows.
The visible head is then made equal to the copy that the newest record names.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import msgspec

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.source import SampleSource
from runtime.datasets.to_files.checksum import InputCheck, InputChecksum
from runtime.datasets.to_files.columns import ColumnTypes
from runtime.errors import MisuseError, join_names
from runtime.storage.store import Store, put

_RECORD_FOLDER = ".progress"
_RECORD_FORMAT = 2
_FIRST_RECORD = "start"
"""The name of the record while there is no part."""
_PART_PATTERN = re.compile(r"part-\d{6,}\.jsonl")
_HEAD = "part-0.jsonl"
_MAX_HEAD_BYTES = 10 << 20
"""`datasets` looks no further for the columns' types."""

_decode_rows = msgspec.json.Decoder().decode_lines


class FinishedInput(NamedTuple):
    """An input whose call has returned, with its rows as lines of JSON."""

    position: int
    digest: int
    lines: bytes


class _ProgressRecord(msgspec.Struct):
    """The progress of a map, as it is stored. The fields with defaults are new in format 2."""

    format: int
    position: int
    owed: list[int]
    checksum: tuple[int, int]
    fingerprint: str | None = None
    head: str | None = None
    """The name of the head's copy, or "" before the first row. A folder of format 1 gets none."""


_EMPTY_RECORD = _ProgressRecord(_RECORD_FORMAT, 0, [], InputChecksum(), head="")


class OutputFolder:
    """The parts of one output, and the inputs that they finish."""

    def __init__(self, store: Store, source: SampleSource) -> None:
        """Open or create the folder. Raise `MisuseError` if it is foreign or damaged."""
        self._store = store
        self._records = store.open_subfolder(_RECORD_FOLDER)
        self.inputs = InputCheck(source)
        self._part_count, self._record_name, self._record = self._read_newest_record()
        self.ledger = PromptLedger(self._record.position, self._record.owed)
        self._head = self._records.read(self._record.head) if self._record.head else b""
        self._types = ColumnTypes(max_fields=math.inf)
        self._add_types(self._head)
        for folder in (store, self._records):
            folder.create()
            folder.sweep(lambda _: False)

    def check_inputs(self) -> None:
        """Raise `MisuseError` unless the finished inputs are as they were."""
        if not self.ledger.position:
            return
        checksum = InputChecksum(*self._record.checksum)
        if change := self.inputs.find_change(self.ledger, checksum, self._record.fingerprint):
            raise MisuseError(
                f"{self._store.path} has the rows of other inputs: {change} edited, moved or "
                "removed since. Undo that, or give another folder. New inputs go at the end"
            )

    def commit(self, finished: Sequence[FinishedInput]) -> None:
        """Write the rows as the next part. If that fails, this object must not be used again."""
        self.ledger.record((each.position for each in finished), {})
        digests = ((each.position, each.digest) for each in finished)
        checksum = InputChecksum(*self._record.checksum).add(digests)
        old_head = self._head
        content = self._divert_to_head([each.lines for each in finished])
        head_name = self._record.head
        if self._head != old_head:
            head_name = f"head-{_hash(self._head)}"
            put(self._records, head_name, [self._head])

        # Without rows for a part, replace the last part's record. Readers refuse an empty file.
        if content:
            self._record_name = _name_record(self._part_count, content)
        fingerprint = self.inputs.compute_fingerprint(self.ledger)
        place = (self.ledger.position, list(self.ledger.owed))
        self._record = _ProgressRecord(_RECORD_FORMAT, *place, checksum, fingerprint, head_name)
        put(self._records, self._record_name, [msgspec.json.encode(self._record)])
        if content:
            self._write_part(content)
            self._part_count += 1
        if content and self._part_count == 1:
            # Empty the first record, so that a map begins anew if its user deletes the parts.
            put(self._records, _FIRST_RECORD, [msgspec.json.encode(_EMPTY_RECORD)])
        if self._head != old_head:
            # Create the head if there is none. Without any file, the first record would not count.
            with suppress(FileExistsError):
                put(self._store, _HEAD, [self._head], replace=False)
            self.publish_head()

    def publish_head(self) -> None:
        """Make the visible head equal to the newest record's, which may be another writer's."""
        # Look again after each write, since another writer may have committed meanwhile.
        while name := self._read_newest_record()[2].head:
            head = self._records.read(name)
            with suppress(FileNotFoundError):
                if self._store.read(_HEAD) == head:
                    return
            put(self._store, _HEAD, [head])

    def _divert_to_head(self, all_lines: list[bytes]) -> bytes:
        """Append the inputs whose rows show a new type to the head. Return the others' rows."""
        others = []
        for lines in all_lines:
            has_room = self._record.head is not None and len(self._head) < _MAX_HEAD_BYTES
            if has_room and self._add_types(lines):
                self._head += lines
            else:
                others.append(lines)
        return b"".join(others)

    def _add_types(self, lines: bytes) -> bool:
        """Enter all of these rows, and return whether one has shown a new type."""
        return sum(map(self._types.add, _decode_rows(lines))) > 0

    def _write_part(self, content: bytes) -> None:
        name = _name_part(self._part_count)
        try:
            put(self._store, name, [content], replace=False)
        except FileExistsError:
            # The part may be our own, if the store has repeated a request whose answer was lost.
            if self._store.read(name) != content:
                raise MisuseError(
                    f"another process writes to {self._store.path} too, so this one stops. No row "
                    "is lost or duplicated. Call map_to_files() in one worker of one launch"
                ) from None

    def _read_newest_record(self) -> tuple[int, str, _ProgressRecord]:
        """Return the number of parts, and the name and the content of the record that counts."""
        path = self._store.path
        names = {name for name in self._store.list_files() if not name.startswith(".")}
        count = self._count_parts(names)
        name = _FIRST_RECORD
        if count:
            name = _name_record(count - 1, self._store.read(_name_part(count - 1)))
        record = _EMPTY_RECORD
        with suppress(FileNotFoundError):
            stored = json.loads(self._records.read(name))
            if stored["format"] > _RECORD_FORMAT:
                raise MisuseError(
                    f"a newer version of peer-runtime has written {path}: resume with that version"
                )
            record = msgspec.convert(stored, _ProgressRecord)
        if record is _EMPTY_RECORD and count:
            raise MisuseError(
                f"{path}/{_RECORD_FOLDER} has no record of {_name_part(count - 1)}, so that file "
                "was edited, or copied without the records: give another folder"
            )
        if record is _EMPTY_RECORD and names:
            raise MisuseError(f"{path} has other files: give a new or empty folder")
        # Begin anew if rows are recorded and no file is left, since the user has deleted them.
        was_deleted = record.head and not count and _HEAD not in names
        return count, name, _EMPTY_RECORD if was_deleted else record

    def _count_parts(self, names: set[str]) -> int:
        parts = set(filter(_PART_PATTERN.fullmatch, names))
        missing = sorted(set(map(_name_part, range(len(parts)))) - parts)
        if missing:
            raise MisuseError(
                f"{self._store.path} lacks {join_names(missing, 3)}: put back what was removed, or "
                "remove the later parts too"
            )
        return len(parts)


def _name_part(number: int) -> str:
    return f"part-{number:06}.jsonl"


def _name_record(number: int, content: bytes) -> str:
    return f"{number:06}-{_hash(content)}"


def _hash(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:32]
