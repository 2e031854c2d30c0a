"""Notice a change in a dataset class of the user's, by what `__getitem__` returns.

That method may be slow, so a resume reads only the *probes*, which are up to 500 finished inputs.
It may also draw random numbers, so a probe that differs is read again. Each *field* of an input,
such as an entry of a dict, is compared by itself, or one random field would hide all the others.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any

from runtime.datasets.source import SampleSource
from runtime.datasets.to_files.checksum import digest_input

_MAX_PROBES = 500
_READS_PER_PROBE = 32
"""Two reads do not show that an item is constant, since it may be one of only two templates."""
_MAX_FURTHER_READS = 1000
_MAX_FIELDS = 16
_GOLDEN_RATIO = (1 + 5**0.5) / 2

FieldDigests = dict[str, int]
"""The digests of one input, by subscripts such as "['prompt']". It is empty if they are unknown."""


class Probes:
    """The digests of the finished inputs that have the lowest ranks, by their positions."""

    def __init__(self, source: SampleSource, digests: Mapping[int, FieldDigests]) -> None:
        self._source = source
        self.digests = dict(digests)
        self._unfinished: dict[int, FieldDigests] = {}
        self._max_rank = 1.0

    def note(self, positions: Sequence[int], values: Sequence[Any]) -> None:
        """Digest those of these inputs that may become probes. The map has just read them."""
        for position, value in zip(positions, values, strict=True):
            if _rank(position) <= self._max_rank:
                self._unfinished.setdefault(position, _digest(position, value))

    def finish(self, positions: Iterable[int]) -> None:
        for position in self._unfinished.keys() & positions:
            self.digests[position] = self._unfinished.pop(position)
        self.digests = {position: self.digests[position] for position in _choose(self.digests)}
        if len(self.digests) == _MAX_PROBES:
            self._max_rank = max(map(_rank, self.digests))

    def fill(self, finished: Iterable[int]) -> Generator[None]:
        """Read the probes of a record that has none. Yield after each read."""
        for position in _choose(finished):
            self.digests[position] = yield from self._read(position)

    def find_changed(self) -> Generator[None, None, str | None]:
        """Return a changed field, such as "7['prompt']", or None. Yield after each read."""
        current = {}
        for position, recorded in self.digests.items():
            digests = yield from self._read(position)
            if digests and recorded:
                current[position] = digests
        inputs = [*self.digests.values(), *current.values()]
        for field in dict.fromkeys(field for digests in inputs for field in digests):
            of_field = {position: digests.get(field) for position, digests in current.items()}
            changed = yield from self._find_changed_in(field, of_field)
            if changed is not None:
                return f"{changed}{field}"
        return None

    def _find_changed_in(
        self, field: str, current: Mapping[int, int | None]
    ) -> Generator[None, None, int | None]:
        equal = [each for each in current if current[each] == self.digests[each].get(field)]
        for position in sorted(current.keys() - equal):
            if (yield from self._has_varied(field, [position], current)):
                continue
            # Accept the difference if the equal probes vary too. The field is random then, and
            # the last launch may have drawn a rare augmentation of this probe.
            return None if (yield from self._has_varied(field, equal, current)) else position
        return None

    def _has_varied(
        self, field: str, positions: list[int], current: Mapping[int, int | None]
    ) -> Generator[None, None, bool]:
        for position in (positions * _READS_PER_PROBE)[:_MAX_FURTHER_READS]:
            digests = yield from self._read(position)
            if digests and digests.get(field) != current[position]:
                return True
        return False

    def _read(self, position: int) -> Generator[None, None, FieldDigests]:
        yield
        try:
            [value] = self._source.read(0, [position])
            return _digest(position, value)
        except Exception:  # noqa: BLE001 - the file of a finished input may have been deleted
            return {}


def _choose(positions: Iterable[int]) -> list[int]:
    return sorted(heapq.nsmallest(_MAX_PROBES, positions, key=_rank))


def _rank(position: int) -> float:
    # Rank by the golden ratio, which spreads the probes evenly however many inputs will finish. A
    # fixed stride could also miss every other input, as in a dataset that interleaves two sources.
    return position * _GOLDEN_RATIO % 1


def _digest(position: int, value: Any) -> FieldDigests:
    # Keep only 32 bits, since every record lists all probes.
    return {name: digest_input(position, field) % 2**32 for name, field in _split(value)}


def _split(value: Any) -> list[tuple[str, Any]]:
    """Return the fields of an input with their subscripts. The outer containers are split first."""
    fields: list[tuple[str, Any]] = []
    unsplit = deque([("", value)])
    while unsplit:
        name, field = unsplit.popleft()
        room = _MAX_FIELDS - len(fields) - len(unsplit)
        keys = _list_keys(field)
        if 0 < len(keys) <= room:
            unsplit.extend((f"{name}[{key!r}]", field[key]) for key in keys)
        else:
            fields.append((name, field))
    return fields


def _list_keys(value: Any) -> Sequence[str | int]:
    if isinstance(value, Mapping) and all(isinstance(key, str) for key in value):
        return sorted(value)
    return range(len(value)) if isinstance(value, list | tuple) else ()
