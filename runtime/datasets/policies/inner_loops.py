"""Choose the order of a loop that runs inside another, and so reads a copy of the cursor."""

from __future__ import annotations

from typing import NamedTuple

from runtime.base.hashing import stable_hash
from runtime.datasets.cursors import Bookmark, Cursor
from runtime.datasets.policies.loops import Loop


class _Successor(NamedTuple):
    """An inner loop that is the training, if the outer loop is only an iterator that is held."""

    loop: Loop
    cursor: Cursor
    outer_place: Bookmark
    is_outer_saved: bool


class InnerLoops:
    """The loops of a loader that have begun inside one outer loop."""

    def __init__(self) -> None:
        self._successor: _Successor | None = None
        self._last_place: Bookmark | None = None
        self._repeats = 0

    def begin(self, loop: Loop, outer: Loop, cursor: Cursor) -> None:
        """Move a copy of the outer loop's cursor to the beginning of the inner loop's epoch."""
        place = cursor.get_bookmark()
        self._repeats = self._repeats + 1 if place == self._last_place else 0
        self._last_place = place
        previous = self._successor
        if not loop.has_gradients or (previous is not None and previous.outer_place != place):
            loop.start = Bookmark(self._choose_epoch_of_evaluation(cursor))
        else:
            # Keep to the training's epochs until the outer loop is seen to move, so that a save
            # inside this loop has a position to store.
            if previous is None:
                loop.start = Bookmark(place.epoch)
            elif previous.loop.has_come_back:
                loop.start = previous.cursor.get_bookmark().round_up()
            else:
                loop.start = previous.loop.start
            self._successor = _Successor(loop, cursor, place, outer.has_save)
        cursor.go_to_bookmark(loop.start)

    def _choose_epoch_of_evaluation(self, cursor: Cursor) -> int:
        """Return a new order, or each estimate would see the batches that were trained first."""
        # Leave out files and blends. Another epoch would accept their edits, or take other samples.
        if cursor.source.user_dataset is None:
            return cursor.epoch
        # Several ranks go by the position alone, since only some of them may have taken a look.
        repeats = self._repeats if cursor.world == 1 else 0
        place = cursor.get_bookmark()
        return stable_hash(f"{place.epoch} {place.position} {repeats}") % 2**31

    def find_successor(self, cursor: Cursor) -> Loop | None:
        """Return the inner loop with gradients that is under way while an unsaved one stands."""
        successor = self._successor
        if successor is None or successor.outer_place != cursor.get_bookmark():
            return None
        loop = successor.loop
        if successor.is_outer_saved or not (loop.is_open and loop.has_come_back):
            return None
        loop.end = successor.cursor.get_bookmark()
        return loop
