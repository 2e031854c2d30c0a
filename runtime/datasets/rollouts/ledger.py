"""Record which prompts are finished: handed out in a batch, filtered or skipped."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

COUNT_NAMES = ("repeated", "filtered", "skipped")


class PromptLedger:
    """Holds what a checkpoint keeps of the loop. Each rank enters each batch into its own."""

    def __init__(
        self, position: int = 0, owed: Iterable[int] = (), counts: Mapping[str, int] | None = None
    ) -> None:
        self.position = position
        """The position after the last prompt that is finished."""
        self.owed = dict.fromkeys(owed)
        """The earlier positions that were overtaken and are not finished, in ascending order."""
        self.counts = Counter(counts)

    def record(self, finished: Iterable[int], counts: Mapping[str, int]) -> None:
        """Enter the positions that one batch has finished, and add its counts."""
        for position in finished:
            if position < self.position:
                del self.owed[position]
            else:
                self.owed.update(dict.fromkeys(range(self.position, position)))
                self.position = position + 1
        self.counts.update(counts)

    def list_unfinished(self, end: int) -> tuple[Iterator[int], int]:
        """Return the positions before `end` that are not finished, and how many they are."""
        owed = [position for position in self.owed if position < end]
        later = range(self.position, end)
        return chain(owed, later), len(owed) + len(later)
