"""Choose which restarts of a service get a line on the screen. The event log has them all."""

from __future__ import annotations

import re
from collections import Counter

from runtime.control.membership.events import ActorsRestarting
from runtime.status.report import describe_restart

_LINES_AT_FIRST = 3
_LINE_INTERVAL_S = 60.0


class RestartLines:
    """Shows the first few restarts of a service for each cause, and then one in a minute."""

    def __init__(self) -> None:
        self._counts = Counter[tuple[str, str]]()
        self._shown_at: dict[tuple[str, str], float] = {}

    def describe(self, restart: ActorsRestarting, now: float) -> tuple[str, bool]:
        """Return the line of a restart, and whether it is a repeat that the screen leaves out."""
        text = describe_restart(restart)
        if not restart.is_routine:
            return text, False

        # Compare causes without their numbers and without the error's message. Both vary endlessly,
        # and would make every restart look new.
        cause = ""
        if restart.failure is not None:
            cause = restart.failure.category
            if not restart.failure.is_broken:
                cause += re.sub(r"\d+", "", restart.failure.cause)
        key = (restart.role, cause)
        self._counts[key] += 1
        count = self._counts[key]
        if count > _LINES_AT_FIRST and now < self._shown_at[key] + _LINE_INTERVAL_S:
            return text, True

        self._shown_at[key] = now
        if count >= _LINES_AT_FIRST:
            text += f" ({count} times in {restart.role} so far; repeats get one line a minute)"
        return text, False
