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

ProbeAnswer = tuple[str, bool, dict[str, int]]
"""Why a process is not ready or "", whether that lasts, and each limited method's concurrency."""
SHARED_SYNC_LIMIT = 0
"""Stands for the concurrency of sync methods that set none. They all share one thread."""


class Readiness:
    """The reasons why this process is not ready. Any thread may change them."""

    def __init__(self, methods: MethodTable) -> None:
        self._methods = methods
        self._reasons: list[str] = []
        self._lasting_reasons: set[str] = set()
        self._became_ready = Future[None]()
        methods.add(PROBE_METHOD, self._answer_probe)

    def add_reason(self, reason: str, *, is_lasting: bool = False) -> None:
        """Count this process as not ready. Call this before it joins its job.

        A reason that `is_lasting` does not pass by itself, so callers warn of it at once.
        """
        self._reasons.append(reason)
        if is_lasting:
            self._lasting_reasons.add(reason)

    def remove_reason(self, reason: str) -> None:
        self._reasons.remove(reason)
        self._lasting_reasons.discard(reason)
        if not self._reasons:
            self._became_ready.set_result(None)

    async def _answer_probe(self, wait_s: float) -> ProbeAnswer:
        """Wait up to `wait_s` seconds to become ready, and say whether this process is."""
        if self._reasons and wait_s:
            await asyncio.wait([asyncio.wrap_future(self._became_ready)], timeout=wait_s)

        concurrency = {}
        for name in self._methods.list_names():
            method = self._methods.find(name)
            if method.options.concurrency or not method.is_async:
                concurrency[name] = method.options.concurrency or SHARED_SYNC_LIMIT
        return " and ".join(self._reasons), bool(self._lasting_reasons), concurrency
