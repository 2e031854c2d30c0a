"""Keep track of the processes that the job has declared lost, whose calls are refused.

A lost process may still run, on a host that is cut off or frozen, and TCP may deliver its calls
minutes later. A process that has merely exited is not fenced: what it has sent is carried out.

A process learns of a loss at its start, from a membership update, or from a caller. A caller names
all losses that it knows before its next call. So a process that has been called by a successor
refuses the predecessor, however late the membership update comes.
"""

from __future__ import annotations


class Fence:
    """The lost processes that one process knows of. It never forgets one.

    `count` is their number. A caller remembers it for each link, to send each loss only once.
    """

    def __init__(self) -> None:
        self._lost: dict[str, None] = {}
        self.count = 0

    def add(self, peer: str) -> bool:
        """Refuse the calls of `peer` from now on. Return False if it was fenced already."""
        if peer in self._lost:
            return False
        self._lost[peer] = None
        self.count += 1
        return True

    def find_lost(self, sender: str, origin: str = "") -> str | None:
        """Return the lost process behind a call, or None if the call may be carried out.

        `origin` is the process for which `sender` only passes the call on.
        """
        if sender in self._lost:
            return sender
        if origin in self._lost:
            return origin
        return None

    def list_since(self, count: int) -> list[str]:
        """Return the processes that were added after the first `count`."""
        return list(self._lost)[count:]
