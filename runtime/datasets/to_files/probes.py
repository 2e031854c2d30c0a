"""Notice a change in a dataset class of the user's, by what `__getitem__` returns.

That method may be slow, so a resume reads only the *probes*, which are up to 500 finished inputs.
It may also draw random numbers, so a probe that differs is read again.
"""

from __future__ import annotations

import heapq
from collections.abc import Generator, Iterable, Mapping, Sequence
from typing import Any

from runtime.datasets.source import SampleSource
from runtime.datasets.to_files.checksum import digest_input

_MAX_PROBES = 500
_READS_PER_PROBE = 32
"""Two reads do not show that an item is constant, since it may be one of only two templates."""
_MAX_FURTHER_READS = 1000
_GOLDEN_RATIO = (1 + 5**0.5) / 2


class Probes:
    """The digests of the finished inputs that have the lowest ranks, by their positions."""

    def __init__(self, source: SampleSource, digests: Mapping[int, int]) -> None:
        self._source = source
        self.digests = dict(digests)
        self._unfinished: dict[int, int] = {}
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

    def find_changed(self) -> Generator[None, None, int | None]:
        """Return the position of a probe that has changed, or None. Yield after each read."""
        current = {}
        for position, recorded in self.digests.items():
            digest = yield from self._read(position)
            if digest and recorded:
                current[position] = digest
        equal = [position for position in current if current[position] == self.digests[position]]
        for position in sorted(current.keys() - equal):
            if (yield from self._has_varied([position], current)):
                continue
            # Accept the difference if the equal probes vary too. The dataset is random then, and
            # the last launch may have drawn a rare augmentation of this probe.
            return None if (yield from self._has_varied(equal, current)) else position
        return None

    def _has_varied(
        self, positions: list[int], digests: Mapping[int, int]
    ) -> Generator[None, None, bool]:
        for position in (positions * _READS_PER_PROBE)[:_MAX_FURTHER_READS]:
            if (yield from self._read(position)) not in (0, digests[position]):
                return True
        return False

    def _read(self, position: int) -> Generator[None, None, int]:
        """Return the digest of an input, or 0 if it is unknown."""
        yield
        try:
            [value] = self._source.read(0, [position])
            return _digest(position, value)
        except Exception:  # noqa: BLE001 - the file of a finished input may have been deleted
            return 0


def _choose(positions: Iterable[int]) -> list[int]:
    return sorted(heapq.nsmallest(_MAX_PROBES, positions, key=_rank))


def _rank(position: int) -> float:
    # Rank by the golden ratio, which spreads the probes evenly however many inputs will finish. A
    # fixed stride could also miss every other input, as in a dataset that interleaves two sources.
    return position * _GOLDEN_RATIO % 1


def _digest(position: int, value: Any) -> int:
    # Keep only 32 bits, since every record lists all probes.
    return digest_input(position, value) % 2**32
