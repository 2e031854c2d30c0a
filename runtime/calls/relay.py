"""A broadcast to several members of another host: the bytes go there once, to the first of them, who calls the others.

    caller ── RELAY, the bytes ──▶ first member of a host ── the call itself ──▶ each member of the host

It receives the bytes into shared memory, so there is one copy for all, and gives the answers of all
as its own. This is its side; the caller's stands in `broadcast`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from runtime.calls.caller import Caller, CallFuture
from runtime.calls.handler_context import get_current_call
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import CallOptions
from runtime.errors import RemoteError, RuntimeFault
from runtime.transport import shared_memory
from runtime.wire import codec
from runtime.wire.codec import Encoded

RELAY = RESERVED_PREFIX + "relay"


class Relay:
    """The handler. `stage` makes a copy that processes of this host can share."""

    def __init__(self, caller: Caller, stage: Callable[[Encoded, bool], Encoded]) -> None:
        self._caller, self._stage = caller, stage

    async def relay(self, request: Encoded) -> Encoded:
        """Call others with what came, and give what they answered; for each the process that it failed in, or ""."""
        (method, names, retry, idempotent), [parcel] = codec.split_payloads(request)
        deadline, clock = get_current_call().deadline, asyncio.get_running_loop().time
        del request  # or the buffers that are replaced by shared ones would stay
        parcel = await self._share(parcel)
        left = None if deadline is None else max(0.0, deadline - clock())
        options = CallOptions(left, retry, idempotent, raw=True, origin=get_current_call().peer)
        calls = [self._caller.future(name, method, parcel, options) for name in names]
        try:
            await asyncio.wait(calls)
        finally:
            for call in calls:
                call.cancel()
        outcomes = [self._outcome(name, call) for name, call in zip(names, calls, strict=True)]
        return codec.join_payloads([peer for peer, _ in outcomes], [item for _, item in outcomes])

    async def _share(self, parcel: Encoded) -> Encoded:
        """Move the buffers into shared memory that were too small to be received there."""
        private = [
            buffer for buffer in parcel.buffers if shared_memory.find_segment_use(buffer) is None
        ]
        if sum(map(len, private)) < shared_memory.MIN_SHARED_BYTES:
            return parcel
        staged = await asyncio.to_thread(self._stage, Encoded(b"", private), True)
        moved = iter(staged.buffers)
        buffers = [
            next(moved) if shared_memory.find_segment_use(buffer) is None else buffer
            for buffer in parcel.buffers
        ]
        return Encoded(parcel.body, buffers)

    @staticmethod
    def _outcome(name: str, call: CallFuture) -> tuple[str, Encoded]:
        error = call.exception()
        if error is None:
            return "", call.result()
        own = isinstance(error, RuntimeFault) and not isinstance(error, RemoteError)
        return getattr(error, "peer", None) or name, codec.encode_error(error, own=own)
