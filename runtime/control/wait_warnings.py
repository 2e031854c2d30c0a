"""Let only one rank of a role warn about a long wait that all its ranks share.

`RoleWarningFilter` runs in each worker. The rank that creates a warning's key in `kv` logs it. The
key expires by itself, so nothing is left to release when that rank's wait ends or its process dies.
`base/waits.py` has the waits.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress

from runtime.base import waits
from runtime.base.concurrency.aio import Service
from runtime.control.client import ControlClient
from runtime.control.kv import PutKey
from runtime.errors import Closed, RuntimeFault, VersionConflict

_MASTER_TIMEOUT_S = 2.0
_LOOP_TIMEOUT_S = 1.0
"""How long the node's loop may take to pick up a warning. After that it is logged without asking
whether another rank has logged it.
"""
_MAX_SUBJECT_CHARACTERS = 500
_CLAIM_LIFETIME_S = 10.0
"""How long the other ranks keep silent. A later wait lasts this long before it warns, so the claim
of an earlier one cannot silence it.
"""


class RoleWarningFilter(Service):
    """The filter that drops a warning which another rank of `role` has just given."""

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
                self.spawn(self._warn_if_first_in_role(subject, log_warning), "warn")
            except Closed:
                log_warning()

        with suppress(RuntimeError):  # The loop has been closed.
            self._loop.call_soon_threadsafe(start_task)

    async def _warn_if_first_in_role(self, subject: str, log_warning: Callable[[], None]) -> None:
        """Log the warning, unless another rank has claimed it."""
        key = f"@wait-warning/{self._role}/{subject}"
        claim = PutKey(key, if_version=0, ttl_s=_CLAIM_LIFETIME_S)
        try:
            await self._client.ask(claim, _MASTER_TIMEOUT_S, quiet=True)
        except VersionConflict:
            return
        except RuntimeFault:
            pass  # A silent master may be the very reason for the wait, so warn all the same.
        log_warning()
