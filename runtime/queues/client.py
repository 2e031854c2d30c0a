"""Using a queue wherever its owner is: finding it, and asking it by plain calls.

Items of a `get` are handed to the caller when the owner has been told that they are here (`took`): as soon as the kernel has that message,
where it goes by a unix socket, else when it is answered. If the caller gave up in that very moment, they are sent back.

When the owner dies, what it had not answered goes to the next one. When only the connection breaks, a put fails: whether its items
went in is not known. So such a put first waits for the master's verdict on the owner.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from runtime.calls.directory import PeerAddress
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import CallOptions, OutgoingCall
from runtime.errors import LeaseLost, PeerLostError, RuntimeFault, Timeout
from runtime.transport.base import Link
from runtime.wire import codec
from runtime.wire.codec import Encoded

logger = logging.getLogger(__name__)

FIND_S = 2.0
"""How long a request that must not wait for anything else may take to find the owner."""
_LOOK_AGAIN_S = 0.05
_FLUSH_S = 0.001
_MOST_BREAKS = 3
_PUT = CallOptions(raw=True, awaits_verdict=True)
_TOLD = CallOptions(raw=True, parent="a queue")  # it is never held back

Lookup = Callable[[], Awaitable[PeerAddress]]
"""Finds the owner's process; waits until there is one."""


class PendingRequest:
    """One question to the owner; `future` gives the plain data and the items of its answer. `timeout`: seconds that finding the
    owner and its answer may take."""

    __slots__ = (
        "__weakref__", "arguments", "breaks", "call", "client", "deadline", "future", "id",
        "items", "timeout",
    )  # fmt: skip

    def __init__(
        self,
        client: QueueClient,
        arguments: list[Any],
        items: Sequence[Encoded],
        timeout: float | None,
    ) -> None:
        self.client, self.arguments, self.items = client, arguments, items
        self.timeout, self.deadline = timeout, 0.0
        self.call: OutgoingCall | None = None
        self.breaks = 0
        """How often its connection has broken with no network in between."""
        self.id = 0
        """Of the call that was answered."""
        mailbox, what, me = client.endpoint.mailbox, arguments[0], weakref.ref(self)
        self.future: Future[tuple[Any, list[Encoded]]] = Future(
            mailbox, (), lambda: client.why(what), lambda _: client.withdraw(me())
        )

    def told(self, call: OutgoingCall, value: Encoded, error: Exception | None) -> None:
        if error is None:
            self.client.answered(self, call, value)
        else:
            self.client.failed(self, call, error)


class QueueClient:
    """One process's way to the queue `name`, which is served as `method`. `ask` and `start` are for any thread, the rest for the loop."""

    def __init__(self, endpoint: Endpoint, name: str, method: str, lookup: Lookup) -> None:
        self.endpoint = endpoint
        self._name, self._method, self._lookup = name, method, lookup
        self._loop = endpoint.mailbox.loop
        self._owner: PeerAddress | None = None
        self._lost = ""
        """The owner before."""
        self._finding: asyncio.Task[None] | None = None
        self._waiting: dict[PendingRequest, None] = {}
        """For an owner."""

    def ask(
        self, arguments: list[Any], items: Sequence[Encoded] = (), timeout: float | None = None
    ) -> PendingRequest:
        """Begin a request."""
        request = PendingRequest(self, arguments, items, timeout)
        self.start(request)
        return request

    def start(self, request: PendingRequest) -> None:
        """Begin a request that the caller holds already, and so can cancel whatever happens."""
        self.endpoint.mailbox.run(self._begin, request)

    def why(self, operation: str) -> str:
        """In words, what a request waits for."""
        if self._owner is None:
            return f"queue {self._name!r}: it has no owner (is_master=True) yet, or none any more"
        what = {"put": "room", "get": "items"}.get(operation, "an answer")
        return f"queue {self._name!r} of {self._owner.peer}: waiting for {what}"

    # -- asking -------------------------------------------------------------------------------

    def _begin(self, request: PendingRequest) -> None:
        now = self._loop.time()
        if request.timeout is not None and not request.deadline:
            request.deadline = now + request.timeout
        if self._owner is not None:
            self._send(request)
            return
        self._waiting[request] = None
        if self._finding is None:
            self._finding = self.endpoint.spawn(self._find(), f"owner of queue {self._name}")
        if request.timeout is not None:
            # Asking without waiting still takes the way to the owner, and finding it.
            left = request.deadline - now if request.timeout else FIND_S
            self._loop.call_later(max(0.0, left), self._late, request)

    def _late(self, request: PendingRequest) -> None:
        if self._waiting.pop(request, self) is None:
            waited = request.timeout or FIND_S
            text = f"nothing within {waited:g} s: {self.why(request.arguments[0])}"
            request.future.settle(error=Timeout(text, waited))

    def _send(self, request: PendingRequest) -> None:
        operation, *rest = request.arguments
        if operation in ("put", "get"):
            left = request.deadline - self._loop.time() if request.timeout else request.timeout
            rest.append(left and max(0.0, left))
        try:
            parcel = codec.join_payloads([operation, *rest], request.items)
            caller, owner = self.endpoint.caller, self._owner
            assert owner is not None
            # Only puts wait for room: it is gets that make some.
            options = _PUT if operation == "put" else _TOLD
            request.call = caller.call(owner, self._method, parcel, request.told, options)
        except RuntimeFault as error:
            request.future.settle(error=error)

    def tell(
        self,
        owner: PeerAddress,
        *arguments: Any,
        items: Sequence[Encoded] = (),
        then: Callable[[], None] = lambda: None,
    ) -> None:
        """Something that the owner is to know, although the connection breaks. `then`: it does, or is dead."""

        def told(call: OutgoingCall, value: Any, error: Exception | None) -> None:
            alive = not self.endpoint.caller.is_dead(owner.peer)
            if isinstance(error, PeerLostError) and alive and arguments[0] != "unused":
                self.tell(owner, *arguments, then=then)
            else:
                then()

        with contextlib.suppress(RuntimeFault):  # our endpoint is closed
            parcel = codec.join_payloads(arguments, items)
            self.endpoint.caller.call(owner, self._method, parcel, told, _TOLD)

    async def _find(self) -> None:
        owner: PeerAddress | None = None
        try:
            while owner is None or owner.peer == self._lost:
                if owner is not None:  # the directory does not know yet that it is dead
                    await asyncio.sleep(_LOOK_AGAIN_S)
                owner = await self._lookup()
        except RuntimeFault as error:
            owner, fault = None, error
        self._finding, self._owner = None, owner
        waiting, self._waiting = self._waiting, {}
        for request in waiting:
            if owner is None:
                request.future.settle(error=fault)
            else:
                self._send(request)

    # -- answers ------------------------------------------------------------------------------

    def answered(self, request: PendingRequest, call: OutgoingCall, value: Encoded) -> None:
        """The owner has answered."""
        request.call, request.id, request.items = None, call.id, ()
        answer = codec.split_payloads(value)
        if request.arguments[0] != "get" or not answer[1] or request.arguments[-1]:
            self._settle(request, answer)  # what is leased comes back by itself
        elif call.link is not None and call.link.delivers_after_death:
            self.tell(call.route.address, "took", call.id)
            self._settle_when_sent(call.link, request, answer, 0.0)
        else:
            then = partial(self._settle, request, answer)
            self.tell(call.route.address, "took", call.id, then=then)

    def _settle_when_sent(
        self, link: Link, request: PendingRequest, answer: Any, again_s: float
    ) -> None:
        if link.count_queued_bytes():
            self._loop.call_later(again_s, self._settle_when_sent, link, request, answer, _FLUSH_S)
        else:
            self._settle(request, answer)

    def _settle(self, request: PendingRequest, answer: Any) -> None:
        if not request.future.settle(answer):
            self.unused(request, answer)

    def unused(self, request: PendingRequest, answer: tuple[Any, list[Encoded]]) -> None:
        """Nobody has got what a get was answered with."""
        head, items = answer
        if request.arguments[0] == "get" and items and self._owner is not None:
            if request.arguments[-1]:
                self.tell(self._owner, "back", request.id)
            else:
                self.tell(self._owner, "unused", head[0], items=items)

    def withdraw(self, request: PendingRequest | None) -> None:
        """The caller gave up."""
        if request is None:
            return
        self._waiting.pop(request, None)
        call = request.call
        if call is not None:
            self.endpoint.caller.abandon(call)
            if request.arguments[0] == "get":
                # It may have been answered meanwhile.
                self.tell(call.route.address, "back", call.id)

    def failed(self, request: PendingRequest, call: OutgoingCall, error: Exception) -> None:
        """The owner has refused, or is lost."""
        operation, owner = request.arguments[0], call.route.address
        if not isinstance(error, PeerLostError) or request.future.done():
            if operation == "get":
                self.tell(owner, "back", call.id)  # what it was given could perhaps not be sent
            request.future.settle(error=error)
            return
        if self._owner == owner:
            logger.info("queue %s: its owner is lost: %s", self._name, error)
            self._owner = None
        if self.endpoint.caller.is_dead(owner.peer):
            self._lost = owner.peer
            if operation == "settle":
                text = f"queue {self._name!r} has lost its owner {owner.peer}, and what it held"
                request.future.settle(error=LeaseLost(text))
                return
        elif call.link is not None and operation == "put":
            request.future.settle(error=error)
            return
        elif operation == "get":
            self.tell(owner, "back", call.id)
        # A network may heal. A unix socket that breaks again and again has met a limit of Linux.
        if call.link is not None and call.link.delivers_after_death and self._lost != owner.peer:
            request.breaks += 1
        if request.breaks == _MOST_BREAKS:
            request.future.settle(error=error)
        else:
            self._begin(request)
