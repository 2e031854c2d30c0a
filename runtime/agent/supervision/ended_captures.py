"""Keep the last output of workers that have ended, for the report of a failure."""

from __future__ import annotations

from runtime.control.failures import Death
from runtime.processes.stdio.output import Capture

_EARLIER_CAPTURES_KEPT = 64
"""How many ended processes keep their last lines, beyond one for each worker of this host."""


class EndedCaptures:
    """The output of the processes that have ended last on this host."""

    def __init__(self) -> None:
        self._captures: dict[tuple[str, int], Capture] = {}
        """By worker name and incarnation, oldest first."""
        self._most_workers = 0

    def add(self, death: Death, capture: Capture, running_count: int) -> None:
        """Keep the output of a process that has ended, while `running_count` others still run."""
        self._captures[death.name, death.incarnation] = capture
        # Keep at least as many captures as workers have ever run at once. The output of the first
        # failure must still be here after all the other workers have ended.
        self._most_workers = max(self._most_workers, running_count + 1)
        if len(self._captures) > self._most_workers + _EARLIER_CAPTURES_KEPT:
            oldest = next(iter(self._captures))
            del self._captures[oldest]

    def discard(self, death: Death) -> None:
        self._captures.pop((death.name, death.incarnation), None)

    def find(self, death: Death) -> Capture | None:
        return self._captures.get((death.name, death.incarnation))

    def find_latest(self, name: str) -> Capture | None:
        for (worker_name, _), capture in reversed(self._captures.items()):
            if worker_name == name:
                return capture
        return None
