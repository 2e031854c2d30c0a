"""Register what this process waits for, and warn about waits that take long.

Code that may block for long opens a `Wait`, and calls its `warn` after `WARN_AFTER_S`:

    with Wait(lambda: f"step {step} to be saved") as wait:
        if not saved.wait(waits.WARN_AFTER_S):
            wait.warn()
            saved.wait()

All ranks of a role usually wait for the same thing, and one warning is enough. So a process warns
once for equal waits. In a job, `control/wait_warnings.py` also lets only one rank of a role warn.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from typing import Self

logger = logging.getLogger(__name__)

WARN_AFTER_S = 10.0
"""How long a wait lasts before it is worth a warning."""

WarningFilter = Callable[["Wait", Callable[[], None]], None]
"""Takes a long wait and the function that logs its warning, which it calls later or never."""

# Each change of a dict is atomic, so threads and signal handlers need no lock here.
_open_waits: dict[Wait, None] = {}
_warning_filters: list[WarningFilter] = []


class Wait:
    """One wait of this process, registered from its creation until `end`.

    `describe` returns what is awaited, in words that are the same on every rank that waits for
    it. It is called only for long waits, so that short ones cost almost nothing.
    """

    __slots__ = ("_describe", "on_end", "subject")

    def __init__(self, describe: Callable[[], str]) -> None:
        self._describe = describe
        self.subject: str | None = None
        """What `describe` returned. It is None until the wait has become long."""
        self.on_end: Callable[[], None] | None = None
        """A function that the warning filter wants to be called when the wait ends."""
        _open_waits[self] = None

    @property
    def is_open(self) -> bool:
        """Return whether the wait has not ended yet."""
        return self in _open_waits

    def warn(self, explanation: str | None = None) -> None:
        """Warn that the wait is long, unless an equal wait has warned already.

        `explanation` replaces the subject in the warning. It may say who is missing.
        """
        subject = self._describe()
        is_repeated = any(other.subject == subject for other in list(_open_waits))
        self.subject = subject
        if is_repeated:
            return

        def log_warning() -> None:
            logger.warning("still waiting after %g s: %s", WARN_AFTER_S, explanation or subject)

        filters = list(_warning_filters)
        if filters:
            filters[-1](self, log_warning)
        else:
            log_warning()

    def end(self) -> None:
        """Take the wait out of the registry. A second call does nothing."""
        _open_waits.pop(self, None)
        on_end = self.on_end
        if on_end is not None:
            self.on_end = None
            on_end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.end()


def add_warning_filter(warning_filter: WarningFilter) -> None:
    """Let `warning_filter` decide which warnings are logged, until it is removed."""
    _warning_filters.append(warning_filter)


def remove_warning_filter(warning_filter: WarningFilter) -> None:
    """Undo `add_warning_filter`. A filter that was not added is ignored."""
    if warning_filter in _warning_filters:
        _warning_filters.remove(warning_filter)


def _forget_parents_waits() -> None:
    # A forked child has neither the threads that wait nor the loop on which the filter runs.
    _open_waits.clear()
    _warning_filters.clear()


os.register_at_fork(after_in_child=_forget_parents_waits)
