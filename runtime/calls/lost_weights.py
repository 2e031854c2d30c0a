"""Warn when a restarted worker answers a call without the weights that were broadcast to it.

A restart loses what a broadcast has delivered. The caller may not be the process that has
broadcast, and that process may have been restarted too, so the master remembers the broadcasts
(`control/broadcasts.py`). A restarted worker asks it before it takes its first call.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable

from runtime.calls.method_table import ExportedMethod

logger = logging.getLogger(__name__)


class LostWeights:
    """The broadcasts that this process lacks, though an earlier process of the actor got them."""

    def __init__(self, actor_name: str) -> None:
        self._actor_name = actor_name
        self._lock = threading.Lock()
        self.load_methods: set[str] = set()
        """The methods that have to run to restore the weights. It is empty after the warning."""

    def expect(self, load_methods: Iterable[str]) -> None:
        """Warn of the first other method that returns before each of `load_methods` has run."""
        self.load_methods = set(load_methods)

    def note_result(self, method: ExportedMethod) -> None:
        """Record that a handler has returned a result, and warn if weights are missing.

        Any thread may call this. A handler that raises, or that waits until the weights have come,
        gives no answer with wrong weights, so only results count.
        """
        if not method.is_users:
            return
        with self._lock:
            if method.name in self.load_methods:
                self.load_methods.remove(method.name)
                return
            missing = sorted(self.load_methods)
            self.load_methods.clear()
        if missing:
            logger.warning(
                "%s was restarted and has answered %s() without the weights that were broadcast "
                "to it: %s has not run since the restart. Broadcast again before calling it, or "
                "use a WeightReceiver, which fetches the newest weights after a restart. If the "
                "program takes care of this, write broadcast(..., warn_after_restart=False)",
                self._actor_name,
                method.name,
                " or ".join(f"{name}()" for name in missing),
            )
