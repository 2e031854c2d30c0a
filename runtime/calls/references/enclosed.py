"""Send the value of a future along with the call that needs it, where that costs next to nothing.

A handler gets the value of a direct argument, and never the future. So if the value is *enclosed*
in the hand-over, the callee has nothing to ask of the owner: it neither registers, nor fetches, nor
releases. A value is enclosed if it is small, or if the link passes it as shared memory. That is
only done for the caller's own values, and while no other call to that callee is outstanding.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, TypeGuard

from runtime.base.concurrency.futures import SafeFuture
from runtime.calls.future import Future
from runtime.calls.references.encoded_future import EncodedFuture
from runtime.transport.base import Link
from runtime.transport.segments import find_segment_use
from runtime.transport.unix_link import UnixLink
from runtime.wire.carried import CarriedFutures, find_arrived_future, find_carried
from runtime.wire.codec import Encoded
from runtime.wire.frames import Buffer

_MAX_ENCLOSED_VALUES = 8
"""The most values in one call. Each may take a descriptor and a mapping at the callee."""
_MAX_COPIED_BYTES = 16 * 1024
"""The most bytes of one value that the link may copy, perhaps for a callee that has them."""
_BUFFER_OVERHEAD_BYTES = 32
"""What the link copies for each buffer, even for one in shared memory."""


class _DirectArgument:
    """Is unpickled as a future, which the pickler does not collect.

    So the futures that it does collect are those which lie within other arguments.
    """

    def __init__(self, future_id: str) -> None:
        self._future_id = future_id

    def __reduce__(self) -> tuple[Any, ...]:
        return find_arrived_future, (self._future_id,)


def set_aside(
    args: Sequence[Any], kwargs: Mapping[str, Any]
) -> tuple[list[Any], dict[str, Any], dict[str, Future[Any]]]:
    """Take the futures whose values may be enclosed out of the arguments of a call.

    Return the arguments to encode, and those futures by id, for `carry`.
    """
    futures: dict[str, Any] = {}

    def replace(argument: Any) -> Any:
        if type(argument) is not EncodedFuture:
            return argument
        futures[argument.id] = argument
        return _DirectArgument(argument.id)

    other_args = [replace(argument) for argument in args]
    other_kwargs = {name: replace(argument) for name, argument in kwargs.items()}
    return other_args, other_kwargs, futures


def carry(payload: Encoded, futures: dict[str, Future[Any]]) -> None:
    """Add the `futures` from `set_aside` to the encoded arguments."""
    carried = find_carried(payload.buffers)
    if carried is None:
        carried = CarriedFutures({})
        payload.buffers.append(carried)
    # Only futures that appear solely as direct arguments may be replaced by their values. One that
    # also lies inside another argument reaches the handler as a future, so it must be borrowed.
    carried.only_direct = [future_id for future_id in futures if future_id not in carried.futures]
    carried.futures.update(futures)


def has_value[T](future: Future[T]) -> TypeGuard[EncodedFuture[T]]:
    """Return whether `future` is this process's own, and holds an encoded value already."""
    if type(future) is not EncodedFuture or not future.done() or future.cancelled():
        return False
    return SafeFuture.exception(future) is None


def choose_values(carried: CarriedFutures, link: Link) -> dict[str, Encoded]:
    """Return the values to enclose in a call on `link`, by the ids of their futures."""
    values = {}
    for future_id in carried.only_direct[:_MAX_ENCLOSED_VALUES]:
        future = carried.futures[future_id]
        if not has_value(future):
            continue
        body, buffers = future.get_payload()
        copied_bytes = len(body) + sum(_count_copied_bytes(buffer, link) for buffer in buffers)
        if copied_bytes <= _MAX_COPIED_BYTES and find_carried(buffers) is None:
            values[future_id] = Encoded(body, buffers)
    return values


def _count_copied_bytes(buffer: Buffer, link: Link) -> int:
    use = find_segment_use(buffer)
    if isinstance(link, UnixLink) and use is not None and use.segment.fd >= 0:
        return _BUFFER_OVERHEAD_BYTES
    return _BUFFER_OVERHEAD_BYTES + len(buffer)
