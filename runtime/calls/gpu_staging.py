"""Buffers that still wait for a GPU when their value is handed over on an event loop.

The value is encoded at once, but its GPU tensors are only queued for copying (`wire.gpu_copies`).
A thread waits for these copies and stages them. Until then a `PendingBuffer` stands for each among
the buffers: a call waits on its route, and a result in its handler's task.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, cast

from runtime.base.threads import ThreadRunner
from runtime.errors import MisuseError
from runtime.wire.codec import Encoded
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuCopy

Stage = Callable[[Sequence[Buffer], bool], Sequence[Buffer]]
Staging = Future[Sequence[Buffer]]

_THREADS = 8
"""More than one, so that a value from an idle stream need not wait for one from a busy stream."""


def is_in_event_loop() -> bool:
    """Return whether the calling thread runs an event loop, and so must not wait for a GPU."""
    return asyncio._get_running_loop() is not None


class PendingBuffer:
    """Stands for the buffer at `index` of what `staging` will give."""

    def __init__(self, staging: Staging, index: int, size: int) -> None:
        self.staging = staging
        self.index = index
        self._size = size

    def __len__(self) -> int:
        return self._size


class Stager:
    """Stages buffers by `stage`: those in host memory at once, those from a GPU when they come."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._runner = ThreadRunner("gpu-copies", threads=_THREADS)

    def stage(self, buffers: Sequence[Any], broadcast: bool) -> list[Buffer]:
        """Return copies of `buffers`, with a `PendingBuffer` in place of each `GpuCopy`."""
        if GpuCopy not in map(type, buffers):
            return list(self._stage(buffers, broadcast))

        copies = [buffer for buffer in buffers if type(buffer) is GpuCopy]
        staging = Staging()
        staging.set_running_or_notify_cancel()  # one waiter that gives up must not cancel it
        self._runner.submit(partial(self._finish, copies, staging, broadcast))

        pending = (PendingBuffer(staging, index, len(copy)) for index, copy in enumerate(copies))
        others = [buffer for buffer in buffers if type(buffer) is not GpuCopy]
        staged = iter(self._stage(others, broadcast))
        merged = [next(pending if type(buffer) is GpuCopy else staged) for buffer in buffers]
        return cast("list[Buffer]", merged)

    def _finish(self, copies: Sequence[GpuCopy], staging: Staging, broadcast: bool) -> None:
        try:
            for copy in copies:
                copy.wait()
            staged = self._stage([copy.view for copy in copies], broadcast)
        except Exception as error:  # noqa: BLE001 - the error of any earlier kernel shows here
            staging.set_exception(MisuseError(f"its tensors cannot be read from the GPU: {error}"))
        else:
            staging.set_result(staged)

    def close(self) -> None:
        """Let the threads end."""
        self._runner.finish()


def find_staging(buffers: Sequence[Any]) -> Staging | None:
    """Return what the pending ones among the buffers of one record wait for, or None."""
    if PendingBuffer not in map(type, buffers):
        return None
    return next(buffer.staging for buffer in buffers if type(buffer) is PendingBuffer)


def complete(encoded: Encoded) -> Encoded:
    """Return `encoded` with real buffers. Blocks until its staging is done. Raises `MisuseError`."""
    buffers: list[Any] = list(encoded.buffers)
    for place, buffer in enumerate(buffers):
        if type(buffer) is PendingBuffer:
            buffers[place] = buffer.staging.result()[buffer.index]
    return Encoded(encoded.body, buffers)
