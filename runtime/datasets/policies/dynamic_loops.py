"""Track the loops of dynamic mode, in which the master counts what is consumed.

Nothing that the master has counted can be undone, so every loop but a look moves the position.
"""

from __future__ import annotations

from runtime.datasets.cursors import Bookmark, Cursor
from runtime.datasets.policies.loops import Loop, LoopHistory
from runtime.errors import MisuseError


class DynamicLoopHistory(LoopHistory):
    """The loops over a cursor that leases its shards."""

    def begin(self, loop: Loop, cursor: Cursor) -> None:
        previous = self.owner
        if previous is not None and not previous.has_come_back:
            cursor.go_to_bookmark(previous.start)
        loop.start = cursor.get_bookmark()
        self.owner = loop

    def come_back(self, loop: Loop, cursor: Cursor) -> bool:
        if loop is not self.owner and not loop.has_come_back:
            raise MisuseError(
                f"a second loop over {cursor.source.name!r} has taken samples from this loop. In "
                "dynamic mode, register the files under another name for the second loop"
            )
        loop.has_come_back = True
        self.running = loop
        return True

    def retire_owner(self, cursor: Cursor) -> None:
        loop = self.owner
        if loop is not None and not loop.is_open and not loop.has_come_back:
            cursor.go_to_bookmark(loop.start)
            self.owner = None
        self.settle(cursor.get_bookmark())

    def note_save(self, cursor: Cursor, *, is_routine: bool = False) -> Bookmark:
        return cursor.get_bookmark()
