"""Log a rank's error in a group's call, if the call goes on waiting for the other ranks."""

from __future__ import annotations

import asyncio
import logging
from typing import Any

from runtime.calls.endpoint import Endpoint
from runtime.calls.outgoing import AnswerCallback, OutgoingCall
from runtime.errors import RemoteError
from runtime.job import parse_actor_name

logger = logging.getLogger(__name__)

_LOG_DELAY_S = 5.0


class EarlyErrorLog:
    """Logs each elastic role's first error in `calls`, which a collective could hide for long."""

    def __init__(self, endpoint: Endpoint, calls: list[OutgoingCall]) -> None:
        self._endpoint = endpoint
        self._calls = calls
        self._failed_roles: set[str] = set()

    def pass_on(
        self, callback: AnswerCallback, call: OutgoingCall, value: Any, error: Exception | None
    ) -> None:
        """Give the answer of `call` to `callback`. This runs on the peer loop."""
        if isinstance(error, RemoteError):
            role = parse_actor_name(call.target).role
            if role not in self._failed_roles and self._endpoint.running:
                self._failed_roles.add(role)
                self._endpoint.spawn(self._log_later(role, repr(call), str(error)), "early error")
        callback(call, value, error)

    async def _log_later(self, role: str, failed_call: str, error: str) -> None:
        await asyncio.sleep(_LOG_DELAY_S)
        directory = self._endpoint.directory
        is_waiting = any(call.callback is not None for call in self._calls)
        if is_waiting and directory is not None and await directory.is_elastic(role):
            logger.warning(
                "%s has failed, and other ranks have not answered: %s", failed_call, error
            )
