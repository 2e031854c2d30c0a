"""Know whether a restarted worker lacks the weights that were broadcast to it.

A restart loses what a broadcast has delivered. The caller may not be the process that has
broadcast, and that process may have been restarted too, so the master remembers the broadcasts
(`control/broadcasts.py`). A restarted worker asks it before it takes its first call.

`call_any` passes over such a worker. A call that reaches it all the same is refused before its
handler runs, since that could also put samples of the wrong weights into a queue. The broadcast is
not repeated, because that needs a kept copy, which is what `WeightSender` is.
"""

from __future__ import annotations

from collections.abc import Iterable

from runtime.calls.handlers.readiness import Readiness
from runtime.errors import MisuseError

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
        self._all_load_methods = frozenset[str]()
        """These methods, and those that have run since the restart."""
        self._readiness = readiness

    def expect(self, load_methods: Iterable[str]) -> None:
        """Count the weights as lost until each of `load_methods` has run."""
        self._all_load_methods = frozenset(load_methods)
        self.load_methods = set(self._all_load_methods)
        if self.load_methods:
            self._readiness.add_reason(_REASON, is_lasting=True)

    def find_refusal(self, method: str) -> MisuseError | None:
        """Return the error for a call of a user's handler, if that would run without weights."""
        if not self.load_methods or method in self._all_load_methods:
            return None
        missing = " and ".join(f"{name}()" for name in sorted(self.load_methods))
        return MisuseError(
            f"{self._actor_name} refuses {method}(), since its restart has lost the weights that "
            f"were broadcast to {missing}. Broadcast again before calling it, or use a "
            "WeightReceiver, which fetches the newest weights after a restart. If the program "
            "takes care of this, write broadcast(..., warn_after_restart=False)"
        )

    def note_result(self, method: str) -> None:
        """Record that a user's handler has returned. One that has raised has restored nothing."""
        if method in self.load_methods:
            self.load_methods.remove(method)
            if not self.load_methods:
                self._readiness.remove_reason(_REASON)
