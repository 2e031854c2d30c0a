"""Record which prompts are finished: handed out in a batch, filtered or skipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

COUNT_NAMES = ("repeated", "filtered", "skipped")


class PromptLedger:
    """Holds what a checkpoint keeps of the loop. Each rank enters each batch into its own."""

    def __init__(
        self,
        position: int = 0,
        owed: Iterable[int] = (),
        counts: Mapping[str, int] | None = None,
        put_off: Iterable[int] = (),
    ) -> None:
        self.position = position
        """The position after the last prompt that is finished or put off."""
        self.owed = dict.fromkeys(owed)
        """The earlier positions that are not finished, in ascending order."""
        self.put_off = set(put_off)
        """The owed positions that get their last try after all others."""
        self.counts = Counter(counts)

    def record(
        self, finished: Iterable[int], counts: Mapping[str, int], put_off: Iterable[int] = ()
    ) -> None:
        """Enter the positions that one batch has finished or put off, and add its counts."""
        for position in put_off:
            self._advance_past(position)
            self.put_off.add(position)
        for position in finished:
            self._advance_past(position)
            del self.owed[position]
            self.put_off.discard(position)
        self.counts.update(counts)

    def list_unfinished(self, end: int) -> tuple[Iterator[int], int]:
        """Return the positions before `end` that are not finished or put off, and their number."""
        owed = [each for each in self.owed if each < end and each not in self.put_off]
        later = range(self.position, end)
        return chain(owed, later), len(owed) + len(later)

    def _advance_past(self, position: int) -> None:
        while self.position <= position:
            self.owed[self.position] = None
            self.position += 1
