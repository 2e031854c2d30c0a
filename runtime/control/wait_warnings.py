"""Let only one rank of a role warn about a long wait that all its ranks share.

`RoleWarningFilter` runs in each worker, and asks the master (`warning_claims.py`) for the right to
warn. The first rank to ask has that right until its own wait ends. `base/waits.py` has the waits.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress

from runtime.base import waits
from runtime.base.aio import Service
from runtime.control.client import ControlClient
from runtime.control.warning_claims import ClaimWarning, ReleaseWarning
from runtime.errors import Closed, RuntimeFault

_MASTER_TIMEOUT_S = 2.0
_LOOP_TIMEOUT_S = 1.0
"""How long the node's loop may take to pick up a warning. After that it is logged without asking
whether another rank has logged it.
"""
_MAX_SUBJECT_CHARACTERS = 500


class RoleWarningFilter(Service):
    """The filter that drops a warning which another rank of `role` has given."""

    def __init__(self, client: ControlClient, role: str) -> None:
        super().__init__("wait warnings")
        self._client = client
        self._role = role

    async def _on_start(self) -> None:
        self._loop = asyncio.get_running_loop()
        waits.add_warning_filter(self._filter_warning)

    async def _on_close(self) -> None:
        waits.remove_warning_filter(self._filter_warning)

    def _filter_warning(self, wait: waits.Wait, log_warning: Callable[[], None]) -> None:
        """Let the node's loop decide whether a warning is logged. This runs on the thread that
        waits.
        """
        has_ended = asyncio.Event()
        wait.on_end = lambda: self._call_on_loop(has_ended.set)
        if not wait.is_open:  # Another thread has ended it just now.
            return
        subject = str(wait.subject)[:_MAX_SUBJECT_CHARACTERS]

        # The loop may never get to it: with `Node.from_env`, the wait can block that very loop.
        # So a timer stands by, and whichever of the two takes this lock handles the warning.
        is_handled = threading.Lock()

        def warn_without_claim() -> None:
            if is_handled.acquire(blocking=False) and wait.is_open:
                log_warning()

        timer = threading.Timer(_LOOP_TIMEOUT_S, warn_without_claim)
        timer.daemon = True
        with suppress(RuntimeError):  # The process may start no more threads.
            timer.start()

        def start_task() -> None:
            timer.cancel()
            if not is_handled.acquire(blocking=False):
                return
            try:
                self.spawn(self._warn_if_first_in_role(subject, log_warning, has_ended), "warn")
            except Closed:
                log_warning()

        self._call_on_loop(start_task)

    def _call_on_loop(self, function: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(function)

    async def _warn_if_first_in_role(
        self, subject: str, log_warning: Callable[[], None], has_ended: asyncio.Event
    ) -> None:
        """Log the warning if no other rank has, and keep the others from logging it until the wait
        ends.
        """
        claim = ClaimWarning(self._role, subject)
        try:
            is_first = await self._client.ask(claim, _MASTER_TIMEOUT_S, quiet=True)
        except RuntimeFault:
            # A silent master may be the very reason for the wait, so the warning must not be lost.
            is_first = True
        if not is_first:
            return
        log_warning()
        await has_ended.wait()
        with suppress(RuntimeFault):
            await self._client.ask(ReleaseWarning(self._role, subject), quiet=True)
