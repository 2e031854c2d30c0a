"""Tell callers whether this process is ready for `call_any`, as a readiness probe does.

A process that has joined its job may still lack something, such as the weights that were broadcast
to it before a restart. It answers calls all the same. Only `balancer.CallBalancer` asks.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import Future

from runtime.calls.handlers.method_table import MethodTable
from runtime.calls.method import RESERVED_PREFIX

PROBE_METHOD = RESERVED_PREFIX + "readiness"
LOST_WEIGHTS = (
    "its restart has lost the weights that were broadcast to it. Broadcast again, or if the "
    "program restores them in another way, write broadcast(..., warn_after_restart=False)"
)
"""The one reason that does not pass by itself."""


class Readiness:
    """The reasons why this process is not ready. Any thread may change them."""

    def __init__(self, methods: MethodTable) -> None:
        self._methods = methods
        self._reasons: list[str] = []
        self._became_ready = Future[None]()
        methods.add(PROBE_METHOD, self._answer_probe)

    def add_reason(self, reason: str) -> None:
        """Count this process as not ready. Call this before it joins its job."""
        self._reasons.append(reason)

    def remove_reason(self, reason: str) -> None:
        self._reasons.remove(reason)
        if not self._reasons:
            self._became_ready.set_result(None)

    async def _answer_probe(self, wait_s: float) -> tuple[str, dict[str, int]]:
        """Wait up to `wait_s` seconds to become ready.

        Return why this process is not ready, or "", and the concurrency of each limited method.
        """
        if self._reasons and wait_s:
            await asyncio.wait([asyncio.wrap_future(self._became_ready)], timeout=wait_s)

        concurrency = {}
        for name in self._methods.list_names():
            method = self._methods.find(name)
            if method.concurrency or not method.is_async:
                concurrency[name] = method.concurrency or 1
        return " and ".join(self._reasons), concurrency
