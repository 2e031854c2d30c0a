"""Let the main thread finish a piece of work before a request to stop ends the program."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_open_delays: list[list[SystemExit]] = []
"""For each `delay_exit` that the main thread is in, outermost first, the exits that wait for it."""


@contextmanager
def delay_exit() -> Iterator[None]:
    """Hold back the exit of `raise_or_delay` until the block ends. Other threads get no exits."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    waiting_exits: list[SystemExit] = []
    _open_delays.append(waiting_exits)
    try:
        yield
    finally:
        _open_delays.pop()
        if waiting_exits:
            raise waiting_exits[0]


def raise_or_delay(request: SystemExit) -> None:
    """Raise `request`, or leave that to the end of `delay_exit`. Call this in a signal handler."""
    if not _open_delays:
        raise request
    _open_delays[0].append(request)


def is_exit_delayed() -> bool:
    return bool(_open_delays)
