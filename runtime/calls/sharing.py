"""Make futures that hold values, and work with futures that pass between processes.

`put` is for programs. The other functions are for packages that build on futures.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from runtime.base import waits
from runtime.calls import context
from runtime.calls.future import Future
from runtime.calls.future import shield as shield
from runtime.calls.gpu_staging import is_in_event_loop
from runtime.calls.loops import peer_loop
from runtime.calls.references import arguments
from runtime.calls.references.counting import Reference
from runtime.calls.references.encoded_future import EncodedFuture
from runtime.errors import MisuseError
from runtime.wire import carried

_pinned_futures: set[Future[Any]] = set()
"""The futures that were pickled as `Pinnable` outside of a call."""


def put[T](value: T) -> EncodedFuture[T]:
    """Copy `value`, and return a future of it, like `ray.put`.

    A value from `put` stays in this process until nobody refers to its future, and
    `peer-runtime status` counts it under `held`. Each reader fetches the value directly from the
    process that called `put`. Raise `MisuseError` outside a job, or for a value that cannot be
    serialized.

    A value of 1 MiB or more crosses the network once per host, which caches it for five seconds. A
    host's workers share tensors of 128 KiB or more, copy-on-write.
    """
    if context.get_installed() is None and context.get_identity() is None:
        raise MisuseError(
            "runtime.put() needs a running job: call it in a worker, in the block of "
            "runtime.start(job), or after the first WorkerGroup has been made"
        )
    future: EncodedFuture[T] = create_pending("the value of runtime.put()")
    future.store(value, wait_for_gpu=not is_in_event_loop())
    return future


def create_pending(what: str, list_awaited: waits.AwaitedLister = tuple) -> EncodedFuture[Any]:
    """Return a future that the caller settles later, and that can be passed on meanwhile.

    `what` describes its value.
    """

    return EncodedFuture(
        context.get_current().endpoint, (), lambda: what, lambda _: None, list_awaited
    )


def when_ready(futures: Sequence[Future[Any]]) -> Future[None]:
    """Return a future that is done when all of `futures` are, without fetching their values."""
    return arguments.when_ready(context.get_current().endpoint.mailbox, futures)


def on_release(future: Future[Any], callback: Callable[[], object]) -> None:
    """Call `callback` on the peer loop once no process refers to this process's `future`.

    The callback itself must not refer to it.
    """
    context.get_current().endpoint.futures.table.watch(future, callback)


def make_reference(future: Future[Any]) -> Reference:
    """Return plain data for which `borrow` gives `future`. It does not keep the future alive."""
    return context.get_current().endpoint.futures.share(future)


def borrow(reference: Reference) -> Future[Any]:
    """Return the future of `reference`. Reading one that was freed raises `ValueLostError`."""
    endpoint = context.get_current().endpoint
    if endpoint.mailbox.is_loop_thread():
        return endpoint.futures.borrow(reference)

    async def borrow_on_loop() -> Future[Any]:
        return endpoint.futures.borrow(reference)

    return peer_loop.run_blocking(borrow_on_loop(), endpoint.mailbox.loop, "borrow()", "a thread")


class Pinnable:
    """Wraps a future so that any pickler accepts it. It is unpickled as the future itself.

    Nobody can count the copies of a pickle that was made outside of a call. So such a pickle keeps
    the value for as long as this process lives.
    """

    def __init__(self, future: Future[Any]) -> None:
        self._future = future

    def __reduce__(self) -> tuple[Any, ...]:
        if carried.thread_state.collected is not None:
            return carried.reduce_future(self._future)
        _pinned_futures.add(self._future)
        return borrow, (make_reference(self._future),)
