"""Lets a payload carry futures beside its body, so that they live as long as the payload does.

The pickle of a future holds only its id. The futures themselves lie in a `CarriedFutures`, which is
the payload's last buffer. So whoever keeps a payload without decoding it, as the owner of a queue
does, also keeps its futures. `calls.references` takes that buffer from process to process.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from runtime.errors import MisuseError
from runtime.wire.frames import Buffer

if TYPE_CHECKING:
    from runtime.calls.future import Future


class CarriedFutures(bytes):
    """The futures in one encoded value. It poses as an empty buffer."""

    futures: dict[str, Future[Any]]
    """The futures, by id."""
    ready: Future[None] | None = None
    """If some are direct arguments of a call, a future that is done when all of those are."""
    only_direct: Sequence[str] = ()
    """The ids of those that the receiver needs for nothing but their values."""

    def __new__(cls, futures: dict[str, Future[Any]]) -> CarriedFutures:
        carried = super().__new__(cls)
        carried.futures = futures
        return carried


class _ThreadState(threading.local):
    """The futures, by id, of the value that this thread is encoding or decoding."""

    collected: dict[str, Future[Any]] | None = None
    """Those that pickle has met so far. It is None where futures cannot be carried."""
    arrived: dict[str, Future[Any]] | None = None
    """Those that have come with the value."""


thread_state = _ThreadState()


def find_carried(buffers: Sequence[Buffer]) -> CarriedFutures | None:
    """Return the futures that an encoded value with these buffers carries, if there are any."""
    if buffers and type(buffers[-1]) is CarriedFutures:
        return buffers[-1]
    return None


def reduce_future(future: Any) -> tuple[Callable[[str], Any], tuple[str]]:
    """Tell a pickler how to rebuild `future`. Raise `TypeError` where it cannot be carried."""
    collected = thread_state.collected
    if collected is None:
        raise TypeError(
            "a future can travel only in the arguments and results of calls, in the items of "
            "queues, and in runtime.put(); here, use its result()"
        )
    collected[future.id] = future
    return find_arrived_future, (future.id,)


def find_arrived_future(future_id: str) -> Any:
    """Return a future that has come with the value which is being unpickled."""
    arrived = thread_state.arrived
    if arrived is None or future_id not in arrived:
        raise MisuseError(
            "this pickle holds a future, which can be unpickled only together with the call or "
            "the item that it came in; pickle the future's result() instead"
        )
    return arrived[future_id]
