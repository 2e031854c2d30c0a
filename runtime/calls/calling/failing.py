"""Remember which members keep failing a method, so that balancers avoid them for a while.

A member that fails at once is always the least busy, and would attract nearly all calls. So after
a few failures in a row it is *paused*. When the pause is over it gets one *trial* call. A result
ends the pause, and another failure doubles it.

The caller passes the time in. Only the peer loop changes this state, and any thread may read it.
"""

from __future__ import annotations

from dataclasses import dataclass

from runtime.calls.outgoing import OutgoingCall

_FAILURES_BEFORE_PAUSE = 3
_FIRST_PAUSE_S = 1.0
_MAX_PAUSE_S = 30.0


@dataclass
class _FailureStreak:
    """The failures of one method of one member since its last result."""

    count: int = 0
    pause_s: float = 0.0
    """The length of the latest pause, or 0 before the first."""
    paused_until: float = 0.0
    trial: OutgoingCall | None = None

    def is_paused(self, now: float) -> bool:
        """Return whether the member is to be avoided, as it also is during its trial."""
        trial = self.trial
        # A call has no callback once it is answered or cancelled.
        is_on_trial = trial is not None and trial.callback is not None
        return is_on_trial or now < self.paused_until


class FailingMembers:
    """Keeps the failure streaks that this process has seen, by member and method."""

    def __init__(self) -> None:
        self._streaks: dict[tuple[str, str], _FailureStreak] = {}

    def has_failures(self) -> bool:
        """Return whether any member's last answer to any method was an error."""
        return bool(self._streaks)

    def is_paused(self, member: str, method: str, now: float) -> bool:
        """Return whether calls of `method` should go to other members, if any are not paused."""
        streak = self._streaks.get((member, method))
        return streak is not None and streak.is_paused(now)

    def needs_trial(self, member: str, method: str) -> bool:
        """Return whether a member has been paused, and has given no result since."""
        streak = self._streaks.get((member, method))
        return streak is not None and streak.pause_s > 0

    def record_start(self, call: OutgoingCall, now: float) -> None:
        """Make `call` the trial of its member, if that member's pause is over."""
        streak = self._streaks.get((call.target, call.method))
        if streak is not None and streak.pause_s and not streak.is_paused(now):
            streak.trial = call

    def record_answer(self, call: OutgoingCall, error: Exception | None, now: float) -> None:
        """Pause a member that has failed too often or in its trial. A result clears its record."""
        if error is None:
            self._streaks.pop((call.target, call.method), None)
            return
        streak = self._streaks.setdefault((call.target, call.method), _FailureStreak())
        streak.count += 1
        # Begin a pause only when the count reaches the limit, or when the trial call fails.
        # Failures of calls that were already under way must not lengthen the pause.
        if call is streak.trial or streak.count == _FAILURES_BEFORE_PAUSE:
            streak.pause_s = min(2 * streak.pause_s or _FIRST_PAUSE_S, _MAX_PAUSE_S)
            streak.paused_until = now + streak.pause_s
            streak.trial = None
