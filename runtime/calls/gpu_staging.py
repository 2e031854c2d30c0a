"""Stage GPU tensors without blocking the event loop on which their value is handed over.

The value is encoded at once, but its GPU tensors are only queued for copying (`wire.gpu_copies`).
A thread waits for these copies and stages them. Until then, a `PendingBuffer` takes the place of
each in the payload. Meanwhile a call waits on its route, and a result waits in its handler's task.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, cast

from runtime.base import gpu
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.base.concurrency.threads import ThreadRunner
from runtime.errors import MisuseError
from runtime.wire.codec import Encoded
from runtime.wire.frames import Buffer
from runtime.wire.gpu_copies import GpuCopy

Stage = Callable[[Sequence[Buffer], bool], Sequence[Buffer]]
Staging = Future[Sequence[Buffer]]
"""The future of the staged copies of all GPU tensors in one payload."""

_COPY_WAITER_THREADS = 8
"""The threads that wait for copies. With one, a busy CUDA stream would hold up an idle one."""


def is_in_event_loop() -> bool:
    """Return whether the calling thread runs an event loop, and so must not wait for a GPU."""
    return find_running_loop() is not None


class PendingBuffer:
    """A placeholder for the buffer of a GPU tensor that is still being copied.

    The real buffer will be at `index` in the result of the future `staging`.
    """

    def __init__(self, staging: Staging, index: int, size: int) -> None:
        self.staging = staging
        self.index = index
        self._size = size

    def __len__(self) -> int:
        return self._size


class PayloadStager:
    """Copies a payload's buffers for sending, with the function `stage`.

    Buffers in host memory are copied at once, and GPU tensors when their GPU copy has finished.
    """

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._runner = ThreadRunner("gpu-copies", threads=_COPY_WAITER_THREADS)

    def stage(self, buffers: Sequence[Any], broadcast: bool) -> list[Buffer]:
        """Return copies of `buffers`, with a `PendingBuffer` in place of each `GpuCopy`."""
        if GpuCopy not in map(type, buffers):
            return list(self._stage(buffers, broadcast))

        copies = [buffer for buffer in buffers if type(buffer) is GpuCopy]
        staging = Staging()
        # Mark the `staging` future as running, so that one waiter that gives up cannot cancel it
        # for the others.
        staging.set_running_or_notify_cancel()
        self._runner.submit(partial(self._stage_gpu_copies, copies, staging, broadcast))

        # Stage the other buffers now, and merge both kinds back into their original order.
        placeholders = (
            PendingBuffer(staging, index, len(copy)) for index, copy in enumerate(copies)
        )
        host_buffers = [buffer for buffer in buffers if type(buffer) is not GpuCopy]
        staged = iter(self._stage(host_buffers, broadcast))
        merged = [next(placeholders if type(buffer) is GpuCopy else staged) for buffer in buffers]
        return cast("list[Buffer]", merged)

    def _stage_gpu_copies(
        self, copies: Sequence[GpuCopy], staging: Staging, broadcast: bool
    ) -> None:
        """Wait on a thread for the GPU `copies`, and resolve `staging` with the buffers to send."""
        try:
            for copy in copies:
                gpu.prepare_thread(copy.device)
                copy.wait()
            staged = self._stage([copy.view for copy in copies], broadcast)
        except Exception as error:  # noqa: BLE001 - the error of any earlier kernel shows here
            staging.set_exception(MisuseError(f"its tensors cannot be read from the GPU: {error}"))
        else:
            staging.set_result(staged)

    def close(self) -> None:
        """End the threads once they have finished their work."""
        self._runner.finish()


def find_staging(buffers: Sequence[Any]) -> Staging | None:
    """Return the future of the GPU copies that `buffers` still wait for, if there are any."""
    if PendingBuffer not in map(type, buffers):
        return None
    return next(buffer.staging for buffer in buffers if type(buffer) is PendingBuffer)


def complete_payload(payload: Encoded) -> Encoded:
    """Return `payload` with real buffers in place of its placeholders.

    Block until they are staged, and raise `MisuseError` if that has failed.
    """
    buffers: list[Any] = list(payload.buffers)
    for index, buffer in enumerate(buffers):
        if type(buffer) is PendingBuffer:
            buffers[index] = buffer.staging.result()[buffer.index]
    return Encoded(payload.body, buffers)
