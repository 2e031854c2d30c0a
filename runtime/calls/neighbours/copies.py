"""Keep copies of large values for the neighbours of this process, and fetch theirs.

A keeper answers each request within `_ANSWER_WITHIN_S`, if only to say that the value is still
arriving. So a slow network can be told from a keeper that is frozen, or whose program holds the
interpreter lock. A value stops arriving when its link ends, which bounds the wait for it.

A keeper serves the neighbours before it uses a value itself, since unpickling the value, or the
handler that gets it, may hold the interpreter lock for longer than they would wait.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Protocol

from runtime.base.messages import decode, decode_answer, encode
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.discovery.locator import PING
from runtime.calls.handlers.handler_context import get_current_call
from runtime.calls.neighbours.hosts import KEEP_S
from runtime.calls.neighbours.messages import KEEPER_METHOD, CopyState, FetchCopy
from runtime.calls.outgoing import CallOptions, OutgoingCall, measure_size
from runtime.errors import RuntimeFault, Timeout
from runtime.transport.base import Link
from runtime.wire import codec
from runtime.wire.codec import Encoded

_ANSWER_WITHIN_S = 1.0
_SILENCE_LIMIT_S = 3.0
"""How long a reader waits for an answer of a keeper."""
_SILENCE_PER_BUFFER_S = 0.0002
"""How much longer it waits for each buffer, which the keeper's loop handles for every reader."""
_LATE_READER_S = 0.02
"""How long a keeper puts off its own use of a value for expected readers that have not asked."""
_WRITE_POLL_INTERVAL_S = 0.001
_MAX_KEPT_BYTES = 256 * 1024**2
"""Beyond this total the oldest copies are dropped. The newest one stays, whatever its size."""

_REQUEST_OPTIONS = CallOptions(raw=True)


class _PendingAnswer(Awaitable[Any], Protocol):
    """The part of a `CallFuture` that is used here."""

    call: OutgoingCall

    def cancel(self) -> bool: ...
    def add_done_callback(self, callback: Callable[[Any], object], /) -> None: ...


CallFunction = Callable[[PeerAddress, str, Encoded, CallOptions], _PendingAnswer]


@dataclass
class _KeptCopy:
    payload: Encoded
    size: int
    expiry: asyncio.TimerHandle | None = None
    """The timer that drops the value of a future."""
    source: Link | None = None
    """The link of the caller that has sent these arguments."""
    readers_left: int | None = None
    """How many neighbours have yet to ask for it, if that is known."""
    reader_links: list[Link] = field(default_factory=list)
    """The links on which it has been given out."""
    dropped: asyncio.Event = field(default_factory=asyncio.Event)


class HostCopies:
    """The values that this process shares with its neighbours. It is used on the peer loop.

    `call` is `Caller.call_async`. `find_borrowed` returns the value of a future that this process
    has fetched and still refers to, which can be given out for longer than `KEEP_S`.
    """

    def __init__(
        self,
        call: CallFunction,
        find_borrowed: Callable[[str], Encoded | None],
        *,
        is_enabled: bool,
    ) -> None:
        self.is_enabled = is_enabled
        """False if this process has no shared memory, and so gets each value from its source."""
        self._call = call
        self._find_borrowed = find_borrowed
        self._loop = asyncio.get_running_loop()
        self._arriving: set[str] = set()
        self._kept: dict[str, _KeptCopy] = {}
        """The copies by their keys, oldest first."""
        self._arrival_ended = asyncio.Event()
        self._silent_peers: set[str] = set()
        """The keepers that have left a request unanswered, and have not been heard of since."""

    def close(self) -> None:
        """Drop all copies."""
        for key in list(self._kept):
            self.drop(key)

    # -- as a keeper ----------------------------------------------------------------------------

    def begin_arrival(self, key: str) -> None:
        """Have the neighbours that ask for the value `key` wait until `end_arrival`."""
        self._arriving.add(key)

    def end_arrival(self, key: str) -> None:
        """Answer those who wait for `key`. Unless it is kept by now, they learn that it is gone."""
        self._arriving.discard(key)
        self._arrival_ended.set()
        self._arrival_ended = asyncio.Event()

    def keep_value(self, future_id: str, payload: Encoded) -> None:
        """Keep the value of a future, which nobody may change, for `KEEP_S`."""
        copy = self._keep(future_id, payload)
        copy.expiry = self._loop.call_later(KEEP_S, self.drop, future_id)

    def keep_arguments(self, key: str, payload: Encoded, source: Link, reader_count: int) -> None:
        """Keep arguments, which nobody may change, until `reader_count` readers have had them.

        No timer drops them, since a reader may be busy for long. If fewer readers come, the caller
        sends `DropCopy`, or its link `source` ends.
        """
        copy = self._keep(key, payload)
        copy.source = source
        copy.readers_left = reader_count

    def _keep(self, key: str, payload: Encoded) -> _KeptCopy:
        self.drop(key)
        size = measure_size(*payload)
        excess = size + sum(copy.size for copy in self._kept.values()) - _MAX_KEPT_BYTES
        while excess > 0 and self._kept:
            oldest_key, oldest = next(iter(self._kept.items()))
            excess -= oldest.size
            self.drop(oldest_key)
        self._kept[key] = _KeptCopy(payload, size)
        return self._kept[key]

    async def serve_readers(self, key: str) -> None:
        """End the arrival of `key`, and return when those who wait for it have been sent it."""
        copy = self._kept.get(key)
        self.end_arrival(key)
        if copy is None:
            return
        # Yield to the loop, so that the requests that were waiting for the value are answered.
        await asyncio.sleep(0)
        if copy.readers_left:
            with suppress(TimeoutError):
                async with asyncio.timeout(_LATE_READER_S):
                    await copy.dropped.wait()

        # Wait until the answers have been written. An answer with many small buffers does not fit
        # into the socket at once.
        give_up_at = self._loop.time() + _compute_silence_limit(len(copy.payload.buffers))
        while self._loop.time() < give_up_at:
            if not any(link.count_queued_bytes() for link in copy.reader_links):
                return
            await asyncio.sleep(_WRITE_POLL_INTERVAL_S)

    def find(self, key: str) -> Encoded | None:
        """Return this process's copy of the value `key`, if it has one."""
        copy = self._kept.get(key)
        return self._find_borrowed(key) if copy is None else copy.payload

    def drop(self, key: str) -> None:
        """Drop the copy of the value `key`, if one is kept."""
        copy = self._kept.pop(key, None)
        if copy is None:
            return
        copy.dropped.set()
        if copy.expiry is not None:
            copy.expiry.cancel()

    def drop_arguments_from(self, source: Link) -> None:
        """Drop the arguments that have come on a link which has ended."""
        for key, copy in list(self._kept.items()):
            if copy.source is source:
                self.drop(key)

    async def handle_request(self, packed_request: Encoded) -> Encoded:
        """Answer a neighbour's `FetchCopy`."""
        head, _ = codec.split_payloads(packed_request)
        request = decode(head, FetchCopy)
        key = request.key
        with suppress(TimeoutError):
            async with asyncio.timeout(_ANSWER_WITHIN_S):
                while self.find(key) is None:
                    if key not in self._arriving and not request.awaits_announcement:
                        break
                    await self._arrival_ended.wait()

        payload = self.find(key)
        if payload is None:
            return codec.join_payloads("arriving" if key in self._arriving else "gone")
        self._count_reader(key, get_current_call().link)
        return codec.join_payloads("here", [payload])

    def _count_reader(self, key: str, link: Link) -> None:
        copy = self._kept.get(key)
        if copy is None:
            return
        copy.reader_links.append(link)
        if copy.readers_left is not None:
            copy.readers_left -= 1
            if not copy.readers_left:
                self.drop(key)

    # -- as a reader ----------------------------------------------------------------------------

    async def fetch(
        self,
        keeper: PeerAddress,
        key: str,
        *,
        awaits_announcement: bool = False,
        buffer_count: int = 0,
    ) -> Encoded | None:
        """Return the value `key` from `keeper`, or None if its source has to send it after all.

        `buffer_count` is the number of the value's buffers, if that is known.
        """
        if not self.is_enabled or keeper.peer in self._silent_peers:
            return None
        timeout = _compute_silence_limit(buffer_count)
        try:
            state, payloads = await self._ask(keeper, FetchCopy(key, awaits_announcement), timeout)
            while state == "arriving":
                state, payloads = await self._ask(keeper, FetchCopy(key, False), timeout)
        except Timeout:
            self._avoid_until_it_answers(keeper)
            return None
        except RuntimeFault:
            return None
        return payloads[0] if state == "here" else None

    async def _ask(
        self, keeper: PeerAddress, request: FetchCopy, timeout: float
    ) -> tuple[CopyState, list[Encoded]]:
        options = _REQUEST_OPTIONS._replace(timeout=timeout)
        answer = self._call(keeper, KEEPER_METHOD, codec.join_payloads(encode(request)), options)
        link = answer.call.link
        if link is None or not link.delivers_after_death:
            # Treat the neighbour as gone if the call has not gone over a unix socket. Its socket
            # has then refused the connection, and another transport would keep waiting for it to
            # listen.
            answer.cancel()
            return "gone", []
        head, payloads = codec.split_payloads(await answer)
        return decode_answer(request, head), payloads

    def _avoid_until_it_answers(self, keeper: PeerAddress) -> None:
        """Ask a silent keeper for nothing more, until it has answered a ping or has died."""
        if keeper.peer in self._silent_peers:
            return
        with suppress(RuntimeFault):  # The endpoint is closing.
            ping = self._call(keeper, PING, codec.encode_arguments(()), _REQUEST_OPTIONS)
            self._silent_peers.add(keeper.peer)
            ping.add_done_callback(partial(self._on_ping_ended, keeper.peer))

    def _on_ping_ended(self, peer: str, ping: asyncio.Future[Any]) -> None:
        self._silent_peers.discard(peer)
        if not ping.cancelled():
            ping.exception()  # Retrieve the error, or asyncio would log it as never retrieved.


def _compute_silence_limit(buffer_count: int) -> float:
    return _SILENCE_LIMIT_S + buffer_count * _SILENCE_PER_BUFFER_S
