"""Saves in the background that nobody has been told the end of.

They belong to the process, not to a manager, which may be gone before its last save has failed. A manager's
`wait` takes the failures of its own; `unseen_failure` finds what is left when the process ends. There is no
lock: each change is one operation on the dictionary.
"""

from __future__ import annotations

import os
from typing import NamedTuple

from runtime.base.futures import SafeFuture


class _BackgroundSave(NamedTuple):
    """Which step, and whose: the manager's lane."""

    owner: object
    step: int


_saves: dict[SafeFuture[None], _BackgroundSave] = {}
"""In the order of the calls: saves that are still to be written, and those that failed."""

os.register_at_fork(after_in_child=_saves.clear)  # what the parent saves, the parent sees to


def remember(owner: object, step: int, written: SafeFuture[None]) -> None:
    """Keep a save until it has gone well or `forget` is called."""
    _saves[written] = _BackgroundSave(owner, step)
    written.add_done_callback(lambda done: None if done.exception() else forget(done))


def forget(written: SafeFuture[None]) -> None:
    """Somebody has been told what became of this save."""
    _saves.pop(written, None)


def find_unfinished(owner: object) -> dict[SafeFuture[None], int]:
    """The saves of `owner` that are still to be written, with their steps, oldest first."""
    return {
        written: save.step
        for written, save in _saves.copy().items()
        if save.owner is owner and not written.done()
    }


def take_failures(owner: object) -> list[BaseException]:
    """Why saves of `owner` failed, oldest first, each told once."""
    failures = []
    for written, save in _saves.copy().items():
        if save.owner is owner and (failure := _failure(written)) is not None:
            forget(written)
            failures.append(failure)
    return failures


def unseen_failure() -> BaseException | None:
    """The first failure of a save in this process that nobody has been told, or None."""
    return next((failure for save in list(_saves) if (failure := _failure(save)) is not None), None)


def _failure(written: SafeFuture[None]) -> BaseException | None:
    return written.exception() if written.done() else None
