"""Pass a broadcast on to the other members of this host, so that its bytes cross the network once.

    caller ── RELAY, with the payload ──▶ first member of a host ── the call ──▶ each member there

The relay receives the payload into shared memory, so one copy serves all members. It returns their
answers together as its own. `broadcast` decides when a relay is used.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from runtime.base import waits
from runtime.base.messages import Payload, decode, encode
from runtime.base.wait_records import OpenWait, ServedCall
from runtime.calls.calling.awaited import list_awaited_calls
from runtime.calls.calling.caller import Caller, CallFuture
from runtime.calls.handlers.handler_context import get_current_call
from runtime.calls.handlers.incoming import IncomingCall
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.outgoing import CallOptions
from runtime.errors import RemoteError, RuntimeFault
from runtime.job import ActorInfo
from runtime.transport import shared_memory
from runtime.wire import codec
from runtime.wire.codec import Encoded

RELAY = RESERVED_PREFIX + "relay"
"""The method that relays a broadcast."""


class RelayRequest(Payload):
    """A request that one process pass a broadcast call on to the `targets` on its host.

    The call's arguments travel beside the request, as one payload.
    """

    method: str
    targets: list[str]
    retry: int
    idempotent: bool


class RelayAnswer(Payload):
    """The head of a relay's answer. One payload for each target follows: a result or an error."""

    failed_peers: list[str]
    """For each target, the process in which its call has failed, or "" if it has succeeded."""


def pack_request(
    method: str, targets: list[str], options: CallOptions, arguments: Encoded
) -> Encoded:
    """Return the payload that has a relay call `method` of `targets` with `arguments`."""
    # The user's name may be of a subclass of `str`, such as numpy's, which a message refuses.
    exact_name = str.__str__(method)
    request = RelayRequest(exact_name, targets, options.retry, options.idempotent)
    return codec.join_payloads(encode(request), [arguments])


def unpack_answers(
    targets: Sequence[ActorInfo], answer: Encoded
) -> list[tuple[Any, Exception | None]]:
    """Return the result and the error of each target, from the answer of their relay."""
    head, payloads = codec.split_payloads(answer)
    failed_peers = decode(head, RelayAnswer).failed_peers
    outcomes: list[tuple[Any, Exception | None]] = []
    for info, peer, payload in zip(targets, failed_peers, payloads, strict=True):
        try:
            if peer:
                error = codec.decode_error(*payload, peer=peer, role=info.role, rank=info.rank)
                outcomes.append((None, error))
            else:
                outcomes.append((codec.decode(*payload), None))
        except RuntimeFault as decoding_error:
            outcomes.append((None, decoding_error))
    return outcomes


class Relay:
    """Passes a broadcast call on to the members on this host, as the handler of the method `RELAY`.

    `stage` makes a copy of the arguments that the processes of this host can share.
    """

    def __init__(self, caller: Caller, stage: Callable[[Encoded, bool], Encoded]) -> None:
        self._caller = caller
        self._stage = stage
        self._own_answers: dict[IncomingCall, CallFuture] = {}
        """For each broadcast that is being relayed, the answer of this process's own part."""
        waits.served_call_sources.add(self.list_served_calls)

    def list_served_calls(self) -> list[ServedCall]:
        """Return the broadcasts that only the other members still hold up. Any thread may ask."""
        return [
            incoming.describe()
            for incoming, own_answer in self._own_answers.copy().items()
            if own_answer.done()
        ]

    async def relay(self, packed_request: Encoded) -> Encoded:
        """Make the calls of a `RelayRequest`, and return all their answers, still encoded."""
        head, [arguments] = codec.split_payloads(packed_request)
        request = decode(head, RelayRequest)
        # This name would keep the buffers alive that are about to be replaced by shared ones.
        del packed_request
        arguments = await self._move_to_shared_memory(arguments)

        incoming = get_current_call()
        seconds_left = None
        if incoming.deadline is not None:
            seconds_left = max(0.0, incoming.deadline - asyncio.get_running_loop().time())
        options = CallOptions(
            seconds_left, request.retry, request.idempotent, raw=True, origin=incoming.peer
        )
        answers = [
            self._caller.call_async(target, request.method, arguments, options)
            for target in request.targets
        ]
        self._own_answers[incoming] = answers[0]
        try:
            list_awaited = partial(_list_awaited_members, request.method, answers)
            with waits.Wait(list_awaited, is_task=True):
                await asyncio.wait(answers)
        finally:
            del self._own_answers[incoming]
            for answer in answers:
                answer.cancel()

        outcomes = list(map(_encode_outcome, request.targets, answers))
        failed_peers = [peer for peer, _ in outcomes]
        payloads = [payload for _, payload in outcomes]
        return codec.join_payloads(encode(RelayAnswer(failed_peers)), payloads)

    async def _move_to_shared_memory(self, payload: Encoded) -> Encoded:
        """Copy into shared memory the buffers that the transport has received outside it."""
        private_buffers = [buffer for buffer in payload.buffers if not _is_in_shared_memory(buffer)]
        if sum(map(len, private_buffers)) < shared_memory.MIN_SHARED_BYTES:
            return payload
        staged = await asyncio.to_thread(self._stage, Encoded(b"", private_buffers), True)
        moved = iter(staged.buffers)
        buffers = [
            buffer if _is_in_shared_memory(buffer) else next(moved) for buffer in payload.buffers
        ]
        return Encoded(payload.body, buffers)


def _list_awaited_members(method: str, answers: Sequence[CallFuture]) -> list[OpenWait]:
    """Describe the relay's wait for the other members, which its caller cannot see."""
    own_answer, *other_answers = answers
    # Until the relay has done its own part, the others may well be waiting for it.
    if not own_answer.done():
        return []
    return list_awaited_calls(method, [answer.call for answer in other_answers])


def _is_in_shared_memory(buffer: Any) -> bool:
    return shared_memory.find_segment_use(buffer) is not None


def _encode_outcome(target: str, answer: CallFuture) -> tuple[str, Encoded]:
    """Return the process in which a relayed call has failed, or "", and its error or result."""
    error = answer.exception()
    if error is None:
        return "", answer.result()
    is_runtimes_own = isinstance(error, RuntimeFault) and not isinstance(error, RemoteError)
    # A user's error may have a `peer` of its own, which need not be a string.
    peer = str(getattr(error, "peer", None) or target)
    return peer, codec.encode_error(error, own=is_runtimes_own)
