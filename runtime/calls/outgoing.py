"""One call of ours: what it is, how it is made, and who waits for its answer."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from runtime.calls.gpu_staging import find_staging
from runtime.transport.base import Link
from runtime.wire import messages
from runtime.wire.codec import Encoded
from runtime.wire.frames import Buffer

CALL_OVERHEAD_BYTES = 256
"""What a call counts beside its arguments: what a queued one costs its receiver."""


class CallOptions(NamedTuple):
    """How a call is made. `timeout` in seconds, None for no limit; it travels as the call's deadline.

    `retry`: how often an `idempotent` call is sent again, to the next start of an actor that died
    before it answered. `within`: the handler that makes it, whose calls are never held back for want of room
    (the handler may be what these wait for). `first`: what the same caller calls of the callee afterwards is
    sent when this call is answered. `how`: see `messages.CallRecord`. `raw`: the answer is given as `Encoded`.
    `unpack`: makes the result of an answer that has several encoded values, off the peer loop.
    `origin`: the process for which the call is only passed on; if that is lost, the callee refuses.
    `awaits_verdict`: as with `retry`, a broken connection fails the call only once it is known
    whether the callee lives.
    """

    timeout: float | None = None
    retry: int = 0
    idempotent: bool = False
    parent: Any = None
    first: bool = False
    how: int = messages.UNARY
    raw: bool = False
    unpack: Callable[[Encoded], Any] | None = None
    origin: str = ""
    awaits_verdict: bool = False


DEFAULT_OPTIONS = CallOptions()


AnswerCallback = Callable[["OutgoingCall", Any, Exception | None], object]
"""Who waits for a call: is told its answer or its error, once, on the loop."""


class OutgoingCall:
    """One call of ours. `link` is what it was sent by, None before that. `parcel` is kept until the answer is here: it may
    have to be sent again. `counts`: its size is on the way. `waiter` None: nobody waits any more."""

    __slots__ = (
        "counts", "deadline", "id", "link", "method", "options", "parcel", "retry", "route", "size",
        "staging", "started", "target", "waiter",
    )  # fmt: skip

    route: Any
    """A `routes.Route`."""

    def __init__(
        self, id: int, target: str, method: str, parcel: Encoded, options: CallOptions
    ) -> None:
        self.id, self.target, self.method, self.options = id, target, method, options
        self.parcel: Encoded | None = parcel
        self.size = measure_size(*parcel)
        self.staging = find_staging(parcel.buffers) if parcel.buffers else None
        """Done when the GPU tensors among its arguments have been copied. None if there are none."""
        self.retry = options.retry if options.idempotent else 0
        self.counts = False
        self.started = 0.0
        self.deadline: float | None = None
        self.waiter: AnswerCallback | None = None
        self.link: Link | None = None

    def __repr__(self) -> str:
        return f"{self.target}.{self.method}()"


def measure_size(body: Buffer, buffers: Sequence[Buffer]) -> int:
    """What a call counts."""
    return CALL_OVERHEAD_BYTES + len(body) + (sum(map(len, buffers)) if buffers else 0)
