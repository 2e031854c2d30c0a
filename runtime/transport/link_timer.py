"""Gives a link its one timer, which limits its handshake or its closing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

_STEPS_PER_TIMEOUT = 4


class LinkTimer:
    """A base class that gives a link one timer, for the timeout of whatever it waits for."""

    timer: asyncio.TimerHandle | None = None

    def start_timeout(
        self, seconds: float, on_timeout: Callable[[], None], steps_left: int = _STEPS_PER_TIMEOUT
    ) -> None:
        """Call `on_timeout` after `seconds`, unless the timer is stopped by then.

        The time passes in steps. A loop that was busy all along thus reads its sockets a few times
        before the peer is taken to be silent.
        """
        if steps_left == 0:
            on_timeout()
            return
        self.timer = asyncio.get_running_loop().call_later(
            seconds / _STEPS_PER_TIMEOUT, self.start_timeout, seconds, on_timeout, steps_left - 1
        )

    def stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
