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
import logging
import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import batched

import msgspec

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.source import SampleSource
from runtime.datasets.to_files.checksum import InputChecksum
from runtime.datasets.to_files.columns import ColumnTypes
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

log = logging.getLogger(__name__)

_PART_PATTERN = re.compile(r"part-\d{6,}\.jsonl")
_EXACT_FLOATS_FILE = "_exact-floats.jsonl"
"""An empty file, which `datasets` reads first. pyarrow and the registry skip such a name."""
_MAX_HEAD_BYTES = 10 << 20
"""`datasets` looks no further for the columns' types."""
_INPUTS_PER_TYPE_CHECK = 128

_decode_rows = msgspec.json.Decoder().decode_lines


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
        self._head = self._records.read(self._record.head) if self._record.head else b""
        self._types = ColumnTypes()
        self._add_types(self._head)
        self._has_warned = False
        for folder in (store, self._records):
            folder.create()
            folder.sweep(lambda _: False)

    def check_inputs(self) -> None:
        """Raise `MisuseError` unless the finished inputs are as they were."""
        self._checksum = self.inputs.check(self._record, self._store.path)

    def commit(self, finished: Mapping[int, bytes]) -> None:
        """Write the lines of the inputs at these positions as the next part.

        If that fails, this object must not be used again.
        """
        self.ledger.record(finished, {})
        self._checksum = self._checksum.add(self.inputs.take_digests(finished))
        old_head = self._head
        content = self._divert_to_head(finished.values())
        head_name = self._record.head
        if self._head != old_head:
            head_name = f"head-{_hash([self._head])}"
            put(self._records, head_name, [self._head])

        # Without rows for a part, replace the last part's record. Readers refuse an empty file.
        if content:
            self._record_name = _name_record(self._part_count, content)
        self._record = ProgressRecord(
            RECORD_FORMAT,
            self.ledger.position,
            list(self.ledger.owed),
            self._checksum,
            self.inputs.fingerprint,
            head_name,
            self.inputs.head_runs,
            self.inputs.attributes,
        )
        put(self._records, self._record_name, [msgspec.json.encode(self._record)])
        if content:
            self._write_part(content)
            self._part_count += 1
        if content and self._part_count == 1:
            # Empty the first record, so that a map begins anew if its user deletes the parts.
            put(self._records, FIRST_RECORD, [msgspec.json.encode(_EMPTY_RECORD)])
        if self._head != old_head:
            # Create the head if there is none. Without any file, the first record would not count.
            with suppress(FileExistsError):
                put(self._store, HEAD, [self._head], replace=False)
            self.publish_head()

    def publish_head(self) -> None:
        """Make the visible head equal to the newest record's, which may be another writer's."""
        self._prevent_rounding()
        # Look again after each write, since another writer may have committed meanwhile.
        while name := self._read_newest_record()[2].head:
            head = self._records.read(name)
            with suppress(FileNotFoundError):
                if self._store.read(HEAD) == head:
                    return
            put(self._store, HEAD, [head])

    def _prevent_rounding(self) -> None:
        """Keep `datasets` from the type `Json` where it would round a float, or else warn.

        With one column of that type, `datasets` 5 encodes whole rows again, with ten decimals. It
        gives the type to dicts whose keys differ in the first file, so an empty first file makes it
        read those dicts as pyarrow does. A column without a type in Arrow always becomes `Json`.
        """
        untyped_column = self._types.find_untyped_column()
        if untyped_column is not None and not self._has_warned:
            self._has_warned = True
            log.warning(
                "In %s, the column %r mixes types or has dicts with ever new keys, and Arrow has "
                "no type for such values. pyarrow cannot read that column whole, and `datasets` "
                "rounds the floats of all columns to ten decimals. Return that column as a JSON "
                "string, or read the output with pandas",
                self._store.path,
                untyped_column,
            )
        is_wanted = untyped_column is None and self._types.would_round_floats()
        exists = _EXACT_FLOATS_FILE in self._store.list_files()
        if is_wanted and not exists:
            put(self._store, _EXACT_FLOATS_FILE, [])
        elif exists and not is_wanted:
            self._store.remove(_EXACT_FLOATS_FILE)

    def _divert_to_head(self, all_lines: Iterable[bytes]) -> list[bytes]:
        """Append the inputs whose rows show a new type to the head. Return the others' rows."""
        others = []
        for chunk in batched(all_lines, _INPUTS_PER_TYPE_CHECK):
            joined = b"".join(chunk)
            if not self._belongs_in_head(joined):
                others.append(joined)
                continue
            for lines in chunk:
                if self._belongs_in_head(lines):
                    self._add_types(lines)
                    self._head += lines
                else:
                    others.append(lines)
        # Leave the chunks apart, since the page faults of one large copy cost more than its bytes.
        return list(filter(None, others))

    def _belongs_in_head(self, lines: bytes) -> bool:
        has_room = self._record.head is not None and len(self._head) < _MAX_HEAD_BYTES
        return has_room and not self._types.has_seen(_decode_rows(lines))

    def _add_types(self, lines: bytes) -> None:
        for row in _decode_rows(lines):
            self._types.add(row)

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
        names.discard(_EXACT_FLOATS_FILE)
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
            record = msgspec.convert(stored, ProgressRecord)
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
    return f"{number:06}-{_hash(content)}"


def _hash(content: list[bytes]) -> str:
    digest = hashlib.sha256()
    for chunk in content:
        digest.update(chunk)
    return digest.hexdigest()[:32]
