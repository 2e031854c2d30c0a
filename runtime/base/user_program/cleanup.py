"""Keep track of the work that a service hands over while it cleans up.

Its *clean-up* is what its main thread runs once the program has ended or has learned of its stop,
such as `teardown` and `finally`. That work is owed, unlike the calls of a loop that is still going
on in another thread. `control/service_drain.py` waits for it, and reports what is lost.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from runtime.base import waits


class FailedCall(NamedTuple):
    """A call or a cast of the clean-up that has failed."""

    method: str
    error: BaseException
    number: int
    """The `Origin.number` of the call."""


@dataclass(slots=True)
class CleanupState:
    """What is known of this process's clean-up."""

    has_begun: Callable[[], bool] | None = None
    """Only a service sets this."""
    has_teardown: bool = False
    has_raised: bool = False
    failed_calls: list[FailedCall] = field(default_factory=list)


state = CleanupState()


def is_possible() -> bool:
    """Return whether this service has a `teardown`, or a program that may have a `finally`."""
    return state.has_teardown or not waits.main_thread.only_serves


def is_running_here() -> bool:
    """Return whether the calling code is part of a service's clean-up."""
    if state.has_begun is None or not state.has_begun():
        return False
    is_main_thread = threading.current_thread() is threading.main_thread()
    return is_main_thread and waits.current_handler.get() is None
