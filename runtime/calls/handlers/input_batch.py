"""Let one call run its handler for several inputs, for work that is shorter than a call.

Each input is decoded by itself and runs in a context of its own, as in a call of its own. If an
input turns out to be slow, the caller *splits* the batch. The slow input then runs on, and the
caller gets back all others. So no input waits for the slow one, and none runs twice because of it.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from runtime.calls.method import RESERVED_PREFIX
from runtime.wire import codec

SPLIT_METHOD = RESERVED_PREFIX + "split_batch"
_IMMUTABLE_TYPES = frozenset({str, bytes, int, float})

BatchAnswer = tuple[float, dict[int, bytes | None]]
"""The seconds that a batch has run, and its results by key. None means failed or not begun."""


class InputBatch:
    """The only argument of a call that stands for several. `convert(key, result)` runs there."""

    def __init__(self, inputs: dict[int, Any], convert: Callable[[int, Any], bytes]) -> None:
        """Copy the inputs. Raise `MisuseError` if one cannot be sent in a batch."""
        self._convert = convert
        self._results: dict[int, bytes | None] = {}
        self._began_at = 0.0
        # Encode the inputs one by one, since they may share a list that a handler changes.
        self._are_encoded = not _IMMUTABLE_TYPES.issuperset(map(type, inputs.values()))
        values = map(_encode, inputs.values()) if self._are_encoded else inputs.values()
        self._unbegun = deque[tuple[int, Any]](zip(inputs, values, strict=True))

    def run(
        self,
        handler: Callable[[Any], Any],
        must_stop: Callable[[], bool],
        on_error: Callable[[Exception], None],
    ) -> BatchAnswer:
        """Call a sync handler for one input after the other."""
        for key, value in self._take_inputs(must_stop):
            try:
                result = copy_context().run(handler, self._decode(value))
                self._results[key] = self._convert(key, result)
            except Exception as error:  # noqa: BLE001 - the input's own call will report the error
                self._results[key] = None
                on_error(error)
        return self.split()

    async def run_async(
        self,
        handler: Callable[[Any], Any],
        must_stop: Callable[[], bool],
        on_error: Callable[[Exception], None],
    ) -> BatchAnswer:
        """Await an async handler for one input after the other."""

        async def handle(key: int, value: Any) -> None:
            self._results[key] = self._convert(key, await handler(value))

        # Start each task eagerly, since a turn of the loop would cost more than the input does.
        start_task = partial(asyncio.Task, loop=asyncio.get_running_loop(), eager_start=True)
        for key, value in self._take_inputs(must_stop):
            try:
                await start_task(handle(key, self._decode(value)))
            except Exception as error:  # noqa: BLE001 - the input's own call will report the error
                self._results[key] = None
                on_error(error)
        return self.split()

    def split(self) -> BatchAnswer:
        """Begin no further input, and answer for all but the running one. Any thread may call."""
        # Take the inputs one by one. A `pop` is atomic, so only one thread can get each input.
        with suppress(IndexError):
            while True:
                key, _ = self._unbegun.pop()
                self._results[key] = None
        return time.monotonic() - self._began_at, self._results.copy()

    def _take_inputs(self, must_stop: Callable[[], bool]) -> Iterator[tuple[int, Any]]:
        self._began_at = time.monotonic()
        with suppress(IndexError):
            while not must_stop():
                yield self._unbegun.popleft()

    def _decode(self, value: Any) -> Any:
        return codec.decode(*value) if self._are_encoded else value


def _encode(value: Any) -> tuple[bytes, list[bytearray]]:
    body, buffers = codec.encode(value)
    return bytes(body), list(map(bytearray, buffers))
