"""Give a map its inputs at positions that stay the same, and notice if a finished one has changed.

Each input has a digest of its stored data (`stored.py`), and a record has the sum of the finished
inputs' digests. A resume computes that sum again, unless the inputs' files are untouched. A dataset
class of the user's is compared by `probes.py`.
"""

from __future__ import annotations

import hashlib
import posixpath
from collections.abc import Generator, Iterable, Iterator, Sequence
from copy import copy
from itertools import batched
from typing import Any

from runtime.datasets.file_source import FileSource
from runtime.datasets.files.storage import list_files
from runtime.datasets.source import SampleSource
from runtime.datasets.to_files import stored
from runtime.datasets.to_files.checksum import InputChecksum, digest_input
from runtime.datasets.to_files.probes import Probes
from runtime.datasets.to_files.record import FIRST_RECORD, HEAD, RECORD_FOLDER, ProgressRecord
from runtime.errors import MisuseError

_INPUTS_PER_READ = 64


class MapInputs(SampleSource):
    """The inputs of the map whose newest record is `record`.

    If they are the output of an earlier map, that output's head may have grown since the last
    launch. The head's new rows then get new positions, so that the finished inputs keep theirs.
    """

    def __init__(self, source: SampleSource, record: ProgressRecord) -> None:
        self.name = source.name
        self._source = source
        # Check through a copy, so that the check and the map each keep their own files open.
        self._checked_source = copy(source)
        self._dataset = source.user_dataset
        self._read_stored = stored.open_stored(self._dataset)
        self._has_user_class = self._dataset is not None and stored.has_user_class(self._dataset)
        self.probes = Probes(source, record.probes if self._has_user_class else {})
        self._digests: dict[int, int] = {}
        self._head_rows = _count_head_rows(source)
        self.head_runs = _extend_head_runs(record, self._head_rows)
        self.fingerprint = self._compute_fingerprint()
        """A digest that vouches for all inputs, or "" if only their sum does."""

    def __len__(self) -> int:
        return len(self._source)

    def describe(self) -> dict[str, Any]:
        return self._source.describe()

    def read(self, epoch: int, positions: Sequence[int]) -> list[Any]:
        """Return these inputs, and keep their digests for `take_digests`."""
        if self._read_stored is not None:
            self._digests.update(_digest_all(self._read_stored, positions))
        values = self._source.read(0, self._find_lines(positions))
        if isinstance(self._source, FileSource):
            self._digests.update(_digest_all(lambda _: values, positions))
        if self._has_user_class:
            self.probes.note(positions, values)
        return values

    def take_digests(self, positions: Iterable[int]) -> list[tuple[int, int]]:
        """Return each of these inputs, which were read, with what it adds to the checksum."""
        return [(position, self._digests.pop(position, 0)) for position in positions]

    def check(self, record: ProgressRecord, path: str) -> Generator[None, None, InputChecksum]:
        """Return the checksum of the finished inputs, or raise `MisuseError` if one has changed.

        Yield between reads, so that the caller can keep the workers busy.
        """
        saved = InputChecksum(*record.checksum)
        if not record.position or (self.fingerprint and self.fingerprint == record.fingerprint):
            return saved
        ends = [start + count for start, count in self.head_runs]
        is_files = isinstance(self._source, FileSource)
        # A blend has only its fingerprint, which format 1 lacks.
        is_other_blend = not is_files and self._dataset is None and record.format > 1
        if is_other_blend or max([record.position, *ends]) > len(self):
            raise self._build_refusal(path, "several inputs were")

        checksum = yield from _sum_up(self._read_values if is_files else self._read_stored, record)
        if record.probes:
            field = yield from Probes(self._source, record.probes).find_changed()
            if field is not None:
                raise self._build_refusal(path, f"input {field} was")
        elif self._has_user_class:
            yield from self.probes.fill(_list_finished(record))
        if checksum == saved or not self._can_compare_sums(record):
            return checksum

        compared = checksum
        if record.format == 1 or (self._has_user_class and not record.probes):
            # Format 1 has summed up the values, and so has a launch that had them in a list.
            compared = yield from _sum_up(self._read_values, record)
        if compared == saved:
            return checksum
        position = compared.locate_edit(saved)
        change = f"input {position} was" if position < record.position else "several inputs were"
        raise self._build_refusal(path, change)

    def _can_compare_sums(self, record: ProgressRecord) -> bool:
        if record.format == 1:  # Its sum covers the values, which may be random.
            return self._dataset is None or not stored.runs_user_code(self._dataset)
        if record.format == 2:  # Its sum covers the attributes of a class of the user's.
            return not self._has_user_class
        # Beside probes there is a sum only if one of torch's datasets wraps the user's class.
        return not record.probes or (any(record.checksum) and self._read_stored is not None)

    def _build_refusal(self, path: str, change: str) -> MisuseError:
        message = (
            f"{path} has the rows of other inputs: {change} edited, moved or removed since. Undo "
            "that, or give another folder. New inputs go at the end"
        )
        if self._has_user_class:
            message += ". If the dataset shuffles or draws its items once per launch, seed it"
        return MisuseError(message)

    def _compute_fingerprint(self) -> str:
        if isinstance(self._source, FileSource):
            facts = self._source.describe_versions()
        elif self._dataset is None:
            facts = str(self._source.describe())
        else:
            facts = stored.describe_table_files(self._dataset)
        return facts and hashlib.sha256(facts.encode()).hexdigest()[:32]

    def _read_values(self, positions: Sequence[int]) -> list[Any]:
        return self._checked_source.read(0, self._find_lines(positions))

    def _find_lines(self, positions: Sequence[int]) -> Sequence[int]:
        """Return the places of these inputs in the source, where all rows of a head come first."""
        return list(map(self._find_line, positions)) if len(self.head_runs) > 1 else positions

    def _find_line(self, position: int) -> int:
        head_rows_before = 0
        for start, count in self.head_runs:
            if position < start:
                break
            if position < start + count:
                return head_rows_before + position - start
            head_rows_before += count
        return self._head_rows + position - head_rows_before


def _count_head_rows(source: SampleSource) -> int:
    """Return the size of the head if `source` begins with the output of a map, and else 0."""
    if not isinstance(source, FileSource):
        return 0
    path, count = source.describe_first_file()
    folder, name = posixpath.split(path)
    is_head = name == HEAD and list_files(f"{folder}/{RECORD_FOLDER}/{FIRST_RECORD}")[0].sizes
    return count if is_head else 0


def _extend_head_runs(record: ProgressRecord, head_rows: int) -> list[tuple[int, int]]:
    """Give the rows that are new in the inputs' head the first positions that have not begun."""
    runs = record.head_runs
    new_rows = head_rows - sum(count for _, count in runs)
    if not runs or new_rows < 0:
        return [(0, head_rows)] if head_rows else []
    last_start, last_count = runs[-1]
    start = max(record.position, last_start + last_count)
    return [*runs, (start, new_rows)] if new_rows else runs


def _list_finished(record: ProgressRecord) -> Iterator[int]:
    owed = set(record.owed)
    return (position for position in range(record.position) if position not in owed)


def _sum_up(
    read: stored.StoredReader | None, record: ProgressRecord
) -> Generator[None, None, InputChecksum]:
    checksum = InputChecksum()
    if read is not None:
        for positions in batched(_list_finished(record), _INPUTS_PER_READ):
            checksum = checksum.add(_digest_all(read, positions))
            yield
    return checksum


def _digest_all(read: stored.StoredReader, positions: Sequence[int]) -> Iterable[tuple[int, int]]:
    return zip(positions, map(digest_input, positions, read(positions)), strict=True)
