"""Know whether a restarted worker lacks the weights that were broadcast to it.

A restart loses what a broadcast has delivered. The caller may not be the process that has
broadcast, and that process may have been restarted too, so the master remembers the broadcasts
(`control/broadcasts.py`). A restarted worker asks it before it takes its first call.

`call_any` passes over such a worker. If it answers a call all the same, it warns. The call is not
refused, because a program may restore its weights itself. The broadcast is not repeated, because
that needs a kept copy, which is what `WeightSender` is.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable

from runtime.calls.handlers.readiness import Readiness

logger = logging.getLogger(__name__)

_REASON = (
    "its restart has lost the weights that were broadcast to it. Broadcast again, or if the "
    "program restores them in another way, write broadcast(..., warn_after_restart=False)"
)


class LostWeights:
    """The broadcasts that this process lacks, though an earlier process of the actor got them."""

    def __init__(self, actor_name: str, readiness: Readiness) -> None:
        self._actor_name = actor_name
        self.load_methods: set[str] = set()
        """The methods that have to run to restore the weights."""
        self._readiness = readiness
        self._has_warned = False

    def expect(self, load_methods: Iterable[str]) -> None:
        """Count the weights as lost until each of `load_methods` has run."""
        self.load_methods = set(load_methods)
        if self.load_methods:
            self._readiness.add_reason(_REASON, is_lasting=True)

    def note_result(self, method: str) -> None:
        """Record that a user's handler has returned a result, and warn once if weights are missing.

        A handler that raises, or that waits until the weights have come, gives no answer with wrong
        weights, so only results count.
        """
        if method in self.load_methods:
            self.load_methods.remove(method)
            if not self.load_methods:
                self._readiness.remove_reason(_REASON)
        elif self.load_methods and not self._has_warned:
            self._has_warned = True
            logger.warning(
                "%s was restarted and has answered %s() without the weights that were broadcast "
                "to it: %s has not run since the restart. Broadcast again before calling it, or "
                "use a WeightReceiver, which fetches the newest weights after a restart. If the "
                "program takes care of this, write broadcast(..., warn_after_restart=False)",
                self._actor_name,
                method,
                " or ".join(f"{name}()" for name in sorted(self.load_methods)),
            )
