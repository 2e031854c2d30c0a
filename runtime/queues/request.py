"""Define one request to a queue's owner, as the process that makes it sees it."""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from functools import partial
from typing import Any, Protocol

from runtime.base.wait_records import OpenWait
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.outgoing import OutgoingCall
from runtime.queues.messages import QueueRequest
from runtime.wire.codec import Encoded


class RequestSender(Protocol):
    """What a request needs of its `client.QueueClient`, which explains the methods."""

    endpoint: Endpoint

    def describe_wait(self, message_class: type) -> str: ...

    def list_awaited(self, request: PendingRequest[Any] | None) -> list[OpenWait]: ...

    def withdraw(self, request: PendingRequest[Any] | None) -> None: ...

    def handle_answer(
        self, request: PendingRequest[Any], call: OutgoingCall, value: Encoded
    ) -> None: ...

    def handle_failure(
        self, request: PendingRequest[Any], call: OutgoingCall, error: Exception
    ) -> None: ...


class PendingRequest[AnswerT]:
    """One request, from its creation until its `future` gives the answer and the items.

    `timeout` bounds, in seconds, both finding the owner and waiting there.
    """

    __slots__ = (
        "__weakref__",
        "answered_by",
        "answered_call_id",
        "call",
        "client",
        "deadline",
        "future",
        "is_awaited_by_thread",
        "items",
        "message",
        "timeout",
        "unix_breaks",
    )

    def __init__(
        self,
        client: RequestSender,
        message: QueueRequest[AnswerT],
        items: Sequence[Encoded],
        timeout: float | None,
    ) -> None:
        self.client = client
        self.message = message
        self.items = items
        self.timeout = timeout
        self.deadline = 0.0
        """By the loop's clock. It is 0 until the request is first started."""
        self.call: OutgoingCall | None = None
        """The call that carries the request now."""
        self.answered_call_id = 0
        """The id of the call that was answered. The owner knows a get's items by it."""
        self.answered_by = ""
        """The owner that has answered."""
        self.unix_breaks = 0
        self.is_awaited_by_thread = False
        """True for a blocking put. One that is open at the program's end is a daemon thread's."""

        # Let the future refer to this request only weakly. A reference cycle between the two would
        # keep large items in memory.
        weak_self = weakref.ref(self)
        self.future: Future[tuple[AnswerT, list[Encoded]]] = Future(
            client.endpoint.mailbox,
            (),
            partial(client.describe_wait, type(message)),
            lambda _: client.withdraw(weak_self()),
            lambda: client.list_awaited(weak_self()),
        )

    def handle_call_end(self, call: OutgoingCall, value: Encoded, error: Exception | None) -> None:
        """Pass the call's result or error to the client."""
        if error is None:
            self.client.handle_answer(self, call, value)
        else:
            self.client.handle_failure(self, call, error)
