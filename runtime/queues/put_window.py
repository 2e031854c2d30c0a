"""Keep a flood of puts in its producer, so that it does not fill the owner's memory.

Each queue has a window of its own. In the send window of calls, the puts that wait at one full
queue would hold up everything else that goes to its owner.
"""

from __future__ import annotations

from collections import OrderedDict

from runtime.calls.calling.routes import SEND_WINDOW_BYTES


class PutWindow[PutT]:
    """The puts of one process to one queue. One of any size may leave while there is room."""

    def __init__(self) -> None:
        self.held = OrderedDict[PutT, int]()
        """The puts that wait for room, with their sizes."""
        self._admitted: dict[PutT, int] = {}
        self._admitted_bytes = 0

    def admit(self, put: PutT, size: int) -> bool:
        """Return whether a new put may leave now. If not, hold it."""
        if self.held or self._admitted_bytes >= SEND_WINDOW_BYTES:
            self.held[put] = size
            return False
        self._admitted[put] = size
        self._admitted_bytes += size
        return True

    def admit_next(self) -> PutT | None:
        """Return the oldest held put, if it may leave now."""
        if not self.held or self._admitted_bytes >= SEND_WINDOW_BYTES:
            return None
        put, size = self.held.popitem(last=False)
        self._admitted[put] = size
        self._admitted_bytes += size
        return put

    def list_all(self) -> list[PutT]:
        """Return the admitted puts and the held ones."""
        return [*self._admitted, *self.held]

    def release(self, put: PutT) -> None:
        """Forget a put that has ended, whether it was held or admitted."""
        self.held.pop(put, None)
        self._admitted_bytes -= self._admitted.pop(put, 0)
