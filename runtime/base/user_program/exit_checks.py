"""Let work in the background fail a worker whose program has ended without asking about it.

A higher layer registers a check when it is imported, so the worker need not import that layer.
"""

from __future__ import annotations

from collections.abc import Callable

ExitCheck = Callable[[], BaseException | None]
"""A function that returns a failure which the program has not seen, or None."""

_registered_checks: list[ExitCheck] = []


def register(check: ExitCheck) -> None:
    """Have `check` called when the program of this worker has ended."""
    _registered_checks.append(check)


def find_failure() -> BaseException | None:
    """Return the first failure that a registered check reports, or None."""
    for check in _registered_checks:
        failure = check()
        if failure is not None:
            return failure
    return None
