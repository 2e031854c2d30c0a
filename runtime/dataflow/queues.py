"""`QueueDescriptor`: names a queue of this process, or a `DataQueue` of the job."""

from __future__ import annotations

import os
import queue
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Self

from runtime.errors import Closed, MisuseError, RuntimeFault, Timeout
from runtime.queues.queue import DataQueue

_LOOK_S, _ASK_AGAIN_S = 0.2, 5.0

_queues: dict[tuple[str, bool], Any] = {}


class Aborted(BaseException):
    """The pipeline has ended. No operator's `except Exception` is to catch it."""


@dataclass(frozen=True)
class QueueDescriptor:
    """Can be pickled. A `shared` one is a `DataQueue`, owned by the process that has called `create()`.

    For another transport, a subclass overrides `get_queue`, and `create` and `discard` if it has
    something to set up. Its queue needs the `put` and `get` of `queue.Queue`.
    """

    queue_id: str
    maxsize: int = 1024
    shared: bool = False
    pid: int = field(default_factory=os.getpid)

    def create(self) -> Self:
        if self.shared:
            _queues[self.queue_id, True] = DataQueue(self.queue_id, True, self.maxsize)
        return self

    def get_queue(self) -> Any:
        """The `queue.Queue` or `DataQueue`."""
        if not self.shared and self.pid != os.getpid():
            raise MisuseError(
                f"queue {self.queue_id!r} is in another process: make it with QueueDescriptor(..., shared=True).create()"
            )
        if (key := (self.queue_id, self.shared)) not in _queues:
            made = DataQueue[Any](self.queue_id) if self.shared else queue.Queue[Any](self.maxsize)
            _queues.setdefault(key, made)  # another thread may have been quicker
        return _queues[key]

    def put(self, item: Any, timeout: float | None = None) -> None:
        """Waits for room. Raises `Timeout`."""
        try:
            self.get_queue().put(item, timeout=timeout)
        except queue.Full:
            raise Timeout(f"queue {self.queue_id!r} is still full", timeout or 0.0) from None

    def get(self, timeout: float | None = None) -> Any:
        """Waits for an item. Raises `Timeout`."""
        try:
            got = self.get_queue().get(timeout=timeout)
        except queue.Empty:
            raise Timeout(f"queue {self.queue_id!r} is still empty", timeout or 0.0) from None
        return got[0] if self._is_data_queue() else got

    @property
    def redelivers(self) -> bool:
        """Whether what `lease` has given comes back if its reader dies."""
        return self._is_data_queue()

    @property
    def longest_wait(self) -> float | None:
        """The timeout for a task that has to notice the pipeline's end, which closes a `DataQueue`."""
        return None if self._is_data_queue() else _LOOK_S

    def close(self) -> None:
        """Note that its reader has done all, for the case that this is restarted."""
        if self._is_data_queue():
            self.get_queue().close()

    def is_closed(self) -> bool:
        return self._is_data_queue() and self.get_queue().statistics().closed

    def _is_data_queue(self) -> bool:
        return self.shared and isinstance(self.get_queue(), DataQueue)

    def clone(self, queue_id: str | None = None) -> Self:
        """Of the same queue, or of another like it."""
        return replace(self, queue_id=queue_id or self.queue_id)

    def to_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, data: Mapping[str, Any]) -> Self:
        return cls(**data)

    def discard(self) -> None:
        """Forget the queue, with what is in it."""
        if isinstance(found := _queues.pop((self.queue_id, self.shared), None), DataQueue):
            with suppress(RuntimeFault):
                found.close()
                while found.get_nowait(1024):
                    pass

    def deliver(self, item: Any, aborted: threading.Event) -> None:
        """`put`, for a task. A queue is closed when its reader has had all: only a restarted writer has more."""
        while not aborted.is_set():
            with suppress(Timeout):
                with suppress(Closed):
                    self.put(item, self.longest_wait)
                return
        raise Aborted

    def lease(self, aborted: threading.Event) -> tuple[Any, Callable[[], object]]:
        """`get`, for a task: an item, which comes back if this process dies, and what acknowledges it."""
        while not aborted.is_set():
            try:
                if not self._is_data_queue():
                    return self.get(_LOOK_S), lambda: None
                (leased,) = self.get_queue().get(timeout=_ASK_AGAIN_S, lease=True)
                return leased.value, leased.ack
            except Timeout:
                continue
            except Closed:
                break
        raise Aborted
