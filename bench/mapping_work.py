"""Define the work of `bench.mapping`: an engine that serves 32 requests, and queues the others."""

from __future__ import annotations

import asyncio
import os
import random
import time
from typing import Any

ENGINES = 4
SLOTS_PER_ENGINE = 32
CALL_LOG = "calls.log"
_MEDIAN_S = 0.4
_SLOW_SHARE = 0.01


def count_inputs() -> int:
    return int(os.environ["MAP_INPUTS"])


def is_sync() -> bool:
    """Return whether the handler is a plain function, which is only for rows without work."""
    return bool(os.environ["MAP_SYNC"])


def make_row(number: int) -> dict[str, Any]:
    return {"id": number, "text": "x" * 1000}


def draw_duration(number: int) -> float:
    """Return how long an input takes: a lognormal time, or for a few 30 times the median."""
    draw = random.Random(number)
    if draw.random() < _SLOW_SHARE:
        return 30 * _MEDIAN_S
    return _MEDIAN_S * draw.lognormvariate(0, 0.5)


class Model:
    """Answers with a row of 1 kB. If it sleeps, it logs the start and the end of each request."""

    def __init__(self) -> None:
        self._sleeps = bool(os.environ["MAP_SLEEPS"])
        self._slots = asyncio.Semaphore(SLOTS_PER_ENGINE)
        self._log = os.open(CALL_LOG, os.O_WRONLY | os.O_APPEND | os.O_CREAT)

    async def answer(self, number: int) -> dict[str, Any]:
        if self._sleeps:
            async with self._slots:
                os.write(self._log, f"start {time.monotonic()}\n".encode())
                await asyncio.sleep(draw_duration(number))
                os.write(self._log, f"end {time.monotonic()}\n".encode())
        return make_row(number)
