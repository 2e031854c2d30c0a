"""Log the errors that nobody reads: when their future is collected, or when the program ends."""

from __future__ import annotations

import atexit
import logging
import os
import weakref
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from runtime.base.user_program import program
from runtime.errors import PeerLostError

logger = logging.getLogger(__name__)

_MAX_ERRORS_AT_END = 3


class DroppedWork(NamedTuple):
    """One kind of work that is lost. All of it gets one warning, when the program ends."""

    what: str
    remedy: str


dropped_counts = Counter[DroppedWork]()
calls_open_at_return: dict[int, DroppedWork] = {}
"""By id, the calls that the program has left open, and what they count as if their callee ends."""


class UnreadError:
    """Logs the error of a future that is collected before anybody has asked for its outcome.

    This is an object of its own, so that futures that succeed have no destructor. Python drops what
    a signal handler raises inside a destructor, such as Ctrl-C.
    """

    def __init__(
        self, describe: Callable[[], str], error: BaseException, counts_as: DroppedWork | None
    ) -> None:
        self._describe = describe
        self.error: BaseException | None = error
        self.counts_as = counts_as
        """If this is given, the error is only counted, since thousands may share its cause."""
        _errors[weakref.ref(self, _errors.pop)] = None

    def report(self) -> None:
        """Log or count the error, unless somebody has asked for it or that has been done."""
        error = self.error
        self.error = None
        if error is None:
            return
        if self.counts_as is None:
            logger.warning("%s is an error that was never retrieved: %r", self._describe(), error)
        else:
            dropped_counts[self.counts_as] += 1

    __del__ = report


_errors: dict[weakref.ref[UnreadError], None] = {}


def report_at_end() -> None:
    """Log the dropped work, and the errors of futures that still exist, as in global variables."""
    has_failed = bool(program.find_exit_code())
    error_count = 0
    for reference in _errors.copy():
        unread = reference()
        if unread is None or unread.error is None:
            continue
        # In a program that fails or is stopped, a lost peer is no news: the job reports it.
        is_known = has_failed and isinstance(unread.error, PeerLostError)
        if unread.counts_as is not None:
            unread.report()
        elif not is_known:
            error_count += 1
            if error_count <= _MAX_ERRORS_AT_END:
                unread.report()
        unread.error = None
    if error_count > _MAX_ERRORS_AT_END:
        logger.warning("%d more errors were never retrieved", error_count - _MAX_ERRORS_AT_END)
    while dropped_counts:
        work, count = dropped_counts.popitem()
        logger.warning("dropped %d of %s: %s", count, work.what, work.remedy)


def _forget_parents_errors() -> None:
    for reference in _errors.copy():
        if (unread := reference()) is not None:
            unread.error = None
    dropped_counts.clear()


atexit.register(report_at_end)
os.register_at_fork(after_in_child=_forget_parents_errors)
