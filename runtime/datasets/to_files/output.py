"""Write the parts of one output folder, which is its own checkpoint.

A part appears whole under the next free number, and never changes. Before it, a *record* is written
that says which inputs are finished with that part. The record is named after the part's content, so
it counts only once this very part exists. Creating the part is therefore the single step that
commits both. No kill can lose or double a row, and of two writers only one gets the next number.

One file does change: the *head*, whose name sorts first. It has the rows that show the columns'
types (`head.py`). A record names a hidden copy of the head, so the same step commits those rows.
The visible head is then made equal to the copy that the newest record names.
"""

from __future__ import annotations

import hashlib
import json
import math
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress

import msgspec

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.source import SampleSource
from runtime.datasets.to_files.checksum import InputChecksum
from runtime.datasets.to_files.head import Head, read_copy
from runtime.datasets.to_files.inputs import MapInputs
from runtime.datasets.to_files.record import (
    FIRST_RECORD,
    HEAD,
    RECORD_FOLDER,
    RECORD_FORMAT,
    ProgressRecord,
)
from runtime.errors import MisuseError, join_names
from runtime.storage.store import Store, put

_PART_PATTERN = re.compile(r"part-\d{6,}\.jsonl")
_EMPTY_RECORD = ProgressRecord(RECORD_FORMAT, 0, [], InputChecksum(), head="")


class OutputFolder:
    """The parts of one output, and the inputs that they finish."""

    def __init__(self, store: Store, source: SampleSource) -> None:
        """Open or create the folder. Raise `MisuseError` if it is foreign or damaged."""
        self._store = store
        self._records = store.open_subfolder(RECORD_FOLDER)
        self._part_count, self._record_name, self._record = self._read_newest_record()
        self.inputs = MapInputs(source, self._record)
        self._checksum = InputChecksum(*self._record.checksum)
        self.ledger = PromptLedger(self._record.position, self._record.owed)
        self._head = Head(self._records, self._record.head)
        self.is_checked = False
        self._check_steps = self._check_in_steps()
        if self._record.format == 2:
            # Remove this empty file of version 0.36, for which `datasets` adds keys to dicts.
            with suppress(PermissionError):  # A bucket may forbid deleting.
                store.remove("_exact-floats.jsonl")
        for folder in (store, self._records):
            folder.create()
            folder.sweep(lambda _: False)

    def check_inputs(self, seconds: float = math.inf) -> None:
        """Go on comparing the finished inputs for a while. Raise `MisuseError` if one has changed.

        Call this on the thread that reads the inputs, since a dataset need not be thread-safe.
        """
        deadline = time.monotonic() + seconds
        for _ in self._check_steps:
            if time.monotonic() > deadline:
                return

    def _check_in_steps(self) -> Iterator[None]:
        self._checksum = yield from self.inputs.check(self._record, self._store.path)
        if self.inputs.probes.digests and not self._record.probes:
            self.commit({})  # Record the first probes now, since no input may be left to finish.
        self.is_checked = True

    def commit(self, finished: Mapping[int, bytes]) -> None:
        """Write the lines of the inputs at these positions as the next part.

        If that fails, this object must not be used again.
        """
        self.ledger.record(finished, {})
        self._checksum = self._checksum.add(self.inputs.take_digests(finished))
        self.inputs.probes.finish(finished)
        content = self._head.divert(finished.values())
        has_head_grown = self._head.name != self._record.head

        # Without rows for a part, replace the last part's record. Readers refuse an empty file.
        if content:
            self._record_name = _name_record(self._part_count, content)
        self._record = ProgressRecord(
            RECORD_FORMAT,
            self.ledger.position,
            list(self.ledger.owed),
            self._checksum,
            self.inputs.fingerprint,
            self._head.name,
            self.inputs.head_runs,
            self.inputs.probes.digests,
        )
        put(self._records, self._record_name, [msgspec.json.encode(self._record)])
        if content:
            self._write_part(content)
            self._part_count += 1
        if content and self._part_count == 1:
            # Empty the first record, so that a map begins anew if its user deletes the parts.
            put(self._records, FIRST_RECORD, [msgspec.json.encode(_EMPTY_RECORD)])
        if has_head_grown:
            # Create the head if there is none. Without any file, the first record would not count.
            with suppress(FileExistsError):
                put(self._store, HEAD, [bytes(self._head.content)], replace=False)
            self.publish_head()

    def publish_head(self) -> None:
        """Make the visible head equal to the newest record's, which may be another writer's."""
        self._head.remove_old_copies()
        # Look again after each write, since another writer may have committed meanwhile.
        while name := self._read_newest_record()[2].head:
            head = read_copy(self._records, name)
            with suppress(FileNotFoundError):
                if self._store.read(HEAD) == head:
                    return
            put(self._store, HEAD, [head])

    def _write_part(self, content: list[bytes]) -> None:
        name = _name_part(self._part_count)
        try:
            put(self._store, name, content, replace=False)
        except FileExistsError:
            # The part may be our own, if the store has repeated a request whose answer was lost.
            if self._store.read(name) != b"".join(content):
                raise MisuseError(
                    f"another process writes to {self._store.path} too, so this one stops. No row "
                    "is lost or duplicated. Call map_to_files() in one worker of one launch"
                ) from None

    def _read_newest_record(self) -> tuple[int, str, ProgressRecord]:
        """Return the number of parts, and the name and the content of the record that counts."""
        path = self._store.path
        names = {name for name in self._store.list_files() if not name.startswith(".")}
        count = self._count_parts(names)
        name = FIRST_RECORD
        if count:
            name = _name_record(count - 1, [self._store.read(_name_part(count - 1))])
        record = _EMPTY_RECORD
        with suppress(FileNotFoundError):
            stored = json.loads(self._records.read(name))
            if stored["format"] > RECORD_FORMAT:
                raise MisuseError(
                    f"a newer version of peer-runtime has written {path}: resume with that version"
                )
            record = msgspec.convert(stored, ProgressRecord, str_keys=True)
        if record is _EMPTY_RECORD and count:
            raise MisuseError(
                f"{path}/{RECORD_FOLDER} has no record of {_name_part(count - 1)}, so that file "
                "was edited, or copied without the records: give another folder"
            )
        if record is _EMPTY_RECORD and names:
            raise MisuseError(f"{path} has other files: give a new or empty folder")
        # Begin anew if rows are recorded and no file is left, since the user has deleted them.
        was_deleted = record.head and not count and HEAD not in names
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


def _name_record(number: int, content: list[bytes]) -> str:
    digest = hashlib.sha256()
    for chunk in content:
        digest.update(chunk)
    return f"{number:06}-{digest.hexdigest()[:32]}"
