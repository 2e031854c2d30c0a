"""Declare what the senders, the borrowers and the owners of futures exchange."""

from __future__ import annotations

from typing import Literal

import msgspec

from runtime.base.messages import Payload, Request
from runtime.base.wait_records import OpenWait
from runtime.calls.discovery.directory import PeerAddress
from runtime.calls.method import RESERVED_PREFIX
from runtime.calls.references.counting import Reference
from runtime.wire.messages import HandOverRecord

OWNER_METHOD = RESERVED_PREFIX + "futures"
"""The method by which an owner answers each `OwnerRequest`."""


class EnclosedValue(Payload):
    """The value of a future that travels with a call. See `enclosed`."""

    reference: Reference
    place: int
    """The place that the future's `CarriedFutures` has among the record's buffers."""
    body: bytes
    buffer_count: int


class HandOver(Payload):
    """The body of a `HandOverRecord`: a call or a result, and the futures that it carries."""

    header: bytes
    """The header of the call or the result."""
    references: dict[int, list[Reference]]
    """The futures, by the place that their `CarriedFutures` has among the record's buffers."""
    values: list[EnclosedValue]
    """The futures that are not borrowed. Their buffers precede those of the record, in order."""


def find_wrapped_header(record: HandOverRecord) -> bytes:
    """Return the header of the call or result in a hand-over, or b"" if its body is not here."""
    try:
        return msgspec.msgpack.decode(record.body or b"", type=HandOver).header
    except msgspec.DecodeError:
        return b""


class AddHolder(Request[dict[str, list[OpenWait]]], tag="add holder"):
    """Makes the caller a holder of futures. The answer says what the pending ones wait for."""

    future_ids: list[str]
    registration: int


class RemoveHolder(Request[None], tag="remove holder"):
    """Undoes `AddHolder`. It has the number of each future's registration, by the future's id."""

    registrations: dict[str, int]


class WaitUntilDone(Request[None], tag="wait"):
    """Is answered when a future is done, without its value."""

    future_id: str


Outcome = Literal["value", "error", "cancelled"]
"""How a future has ended. The value or the error follows as a payload."""


class FetchOutcome(Request[Outcome | PeerAddress], tag="fetch"):
    """Is answered when a future is done, with its value or its error.

    For a large value, the answer may instead be a neighbour of `reader` that keeps it.
    """

    future_id: str
    reader: PeerAddress | None = None
    """The asking process, if it is on another host than the owner and has shared memory."""
    failed_keepers: tuple[str, ...] = ()
    """The processes to which the reader has been referred in vain."""


OwnerRequest = AddHolder | RemoveHolder | WaitUntilDone | FetchOutcome
