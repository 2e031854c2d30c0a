"""Notice that this agent has no descriptor left, and name that as the cause of what follows.

ZeroMQ reports no error when it cannot accept a connection. The other processes only see an agent
that does not answer, and fail in ways that do not show why.
"""

from __future__ import annotations

import asyncio
import math
import resource
from collections.abc import Callable
from dataclasses import replace

from runtime.agent.messages import AgentEvent, MessageEvent
from runtime.base import limits
from runtime.control.failures import HOST_LOST
from runtime.status.report import Outcome

_CHECK_INTERVAL_S = 1.0
_CHECKS_BEFORE_SHORTAGE = 3
"""So many checks in a row must fail. Connections are tried again, so a moment does no harm."""
_MAX_SHORTAGE_AGE_S = 30.0
"""A later failure of the job is not put down to the shortage."""


class OpenFileWatch:
    """Watches the descriptors of the agent of `host`. `send_event` reaches the user's screen."""

    def __init__(self, host: str, send_event: Callable[[AgentEvent], None]) -> None:
        self._host = host
        self._send_event = send_event
        self._last_shortage_at = -math.inf

    async def run(self) -> None:
        """Try regularly to open a descriptor, and warn when a shortage begins."""
        failed_checks = 0
        while True:
            await asyncio.sleep(_CHECK_INTERVAL_S)
            try:
                limits.check_descriptors(1)
                failed_checks = 0
            except OSError:
                failed_checks += 1
            if failed_checks >= _CHECKS_BEFORE_SHORTAGE:
                if not self._has_recent_shortage():
                    self._send_event(MessageEvent(self._describe_shortage()))
                self._last_shortage_at = asyncio.get_running_loop().time()

    def explain(self, outcome: Outcome) -> Outcome:
        """Return the outcome with the limit in place of the workers that have failed of it."""
        if not outcome.code or outcome.was_stopped or not self._has_recent_shortage():
            return outcome
        detail = f"{self._describe_shortage()}. After that: {outcome.reason}"
        summary = "ran out of open files"
        return replace(outcome, code=HOST_LOST, summary=summary, detail=detail, failures=())

    def _has_recent_shortage(self) -> bool:
        return asyncio.get_running_loop().time() - self._last_shortage_at < _MAX_SHORTAGE_AGE_S

    def _describe_shortage(self) -> str:
        limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
        return (
            f"the agent of {self._host} has reached its limit of {limit} open files, and takes no "
            f"more connections: {limits.OPEN_FILES_ADVICE}"
        )
