"""Write the parts of one output folder, which is its own checkpoint.

A part appears whole under the next free number, and never changes. Before it, a *record* is written
that says which inputs are finished with that part. The record is named after the part's content, so
it counts only once this very part exists. Creating the part is therefore the single step that
commits both. No kill can lose or double a row, and of two writers only one gets the next number.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Sequence
from typing import NamedTuple

from runtime.datasets.rollouts.ledger import PromptLedger
from runtime.datasets.source import SampleSource
from runtime.datasets.to_files.checksum import InputChecksum, digest_input
from runtime.errors import MisuseError, join_names
from runtime.storage.store import Store, put

_RECORD_FOLDER = ".progress"
_RECORD_FORMAT = 1
_PART_PATTERN = re.compile(r"part-\d{6,}\.jsonl")
_INPUTS_PER_READ = 256


class FinishedInput(NamedTuple):
    """An input whose call has returned, with its rows as lines of JSON."""

    position: int
    digest: int
    lines: bytes


class OutputFolder:
    """The parts of one output, and the inputs that they finish."""

    def __init__(self, store: Store, source: SampleSource) -> None:
        """Open or create the folder. Raise `MisuseError` if it belongs to other inputs."""
        self._store = store
        self._records = store.open_subfolder(_RECORD_FOLDER)
        self.ledger = PromptLedger()
        self._checksum = InputChecksum()
        self._last_record = ""
        self.part_count = self._count_parts()
        if self.part_count:
            self._read_last_record()
            self._check_inputs(source)
        for folder in (store, self._records):
            folder.create()
            folder.sweep(lambda _: False)

    def commit(self, finished: Sequence[FinishedInput]) -> None:
        """Write the rows as the next part. If that fails, this object stays as it was."""
        ledger = PromptLedger(self.ledger.position, self.ledger.owed)
        ledger.record((each.position for each in finished), {})
        checksum = self._checksum.add((each.position, each.digest) for each in finished)
        content = b"".join(each.lines for each in finished)
        # Add inputs without rows to the last part's record, since readers refuse an empty file.
        # Before the first part they stay unrecorded, as the handler may lack its `return`.
        name = _name_record(self.part_count, content) if content else self._last_record
        if name:
            place = {"position": ledger.position, "owed": list(ledger.owed)}
            record = {"format": _RECORD_FORMAT, **place, "checksum": checksum}
            put(self._records, name, [json.dumps(record).encode()])
        if content:
            self._write_part(content)
            self.part_count += 1
        self.ledger = ledger
        self._checksum = checksum
        self._last_record = name

    def _write_part(self, content: bytes) -> None:
        name = _name_part(self.part_count)
        try:
            put(self._store, name, [content], replace=False)
        except FileExistsError:
            # The part may be our own, if the store has repeated a request whose answer was lost.
            if self._store.read(name) != content:
                raise MisuseError(
                    f"another process writes to {self._store.path} too, and goes on alone. No row "
                    "is lost or doubled. Call map_to_files() in one worker of one launch"
                ) from None

    def _count_parts(self) -> int:
        names = {name for name in self._store.list_files() if not name.startswith(".")}
        parts = set(filter(_PART_PATTERN.fullmatch, names))
        if names and not parts:
            raise MisuseError(f"{self._store.path} has other files: give a new or empty folder")
        missing = sorted(set(map(_name_part, range(len(parts)))) - parts)
        if missing:
            raise MisuseError(
                f"{self._store.path} lacks {join_names(missing, 3)}: put back what was removed, or "
                "remove the later parts too"
            )
        return len(parts)

    def _read_last_record(self) -> None:
        number = self.part_count - 1
        self._last_record = _name_record(number, self._store.read(_name_part(number)))
        try:
            record = json.loads(self._records.read(self._last_record))
        except FileNotFoundError:
            raise MisuseError(
                f"{self._store.path}/{_RECORD_FOLDER} has no record of {_name_part(number)}, so "
                "that file was edited, or copied without the records: give another folder"
            ) from None
        if record["format"] != _RECORD_FORMAT:
            raise MisuseError(f"a newer version has written {self._store.path}: resume with that")
        self.ledger = PromptLedger(record["position"], record["owed"])
        self._checksum = InputChecksum(*record["checksum"])

    def _check_inputs(self, source: SampleSource) -> None:
        """Read the finished inputs again, and refuse them unless they are as they were."""
        end = min(self.ledger.position, len(source))
        checksum = InputChecksum()
        for start in range(0, end, _INPUTS_PER_READ):
            run = range(start, min(start + _INPUTS_PER_READ, end))
            positions = [position for position in run if position not in self.ledger.owed]
            digests = map(digest_input, positions, source.read(0, positions))
            checksum = checksum.add(zip(positions, digests, strict=True))
        if checksum != self._checksum:
            position = checksum.locate_edit(self._checksum)
            change = f"input {position} was" if position < end else "several inputs were"
            raise MisuseError(
                f"{self._store.path} has the rows of other inputs: {change} edited, moved or "
                "removed since. Undo that, or give another folder. New inputs go at the end"
            )


def _name_part(number: int) -> str:
    return f"part-{number:06}.jsonl"


def _name_record(number: int, content: bytes) -> str:
    return f"{number:06}-{hashlib.sha256(content).hexdigest()[:32]}"
