"""The one timer of a link."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Timed:
    """What a link of any kind waits for."""

    timer: asyncio.TimerHandle | None = None

    def expect(self, seconds: float, late: Callable[[], None], steps: int = 4) -> None:
        """Call `late` unless the timer is stopped by then. A loop that is busy all the while has not looked: so in
        steps."""
        if steps == 0:
            late()
        else:
            loop = asyncio.get_running_loop()
            self.timer = loop.call_later(seconds / 4, self.expect, seconds, late, steps - 1)

    def stop_timer(self) -> None:
        if self.timer is not None:
            self.timer.cancel()
            self.timer = None
