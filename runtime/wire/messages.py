"""Declares the records that two peers exchange: calls, their answers, and notices about them.

A record's header is one msgpack array: the number of its kind, its fields, and last its body if the
kind has one (see `wire.codec`). A body of more than `INLINE_BODY` bytes travels as the first buffer
instead, so that headers stay short.

`_HEADER_FORMS` declares what a header may hold, and msgspec checks that as it decodes. These
records travel for every call, with buffers beside them, so they do not use `base.messages`.
`calls/` decides what is done about them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated, Any, NamedTuple

import msgpack
import msgspec

from runtime.errors import MisuseError, WireError
from runtime.wire.frames import Buffer, Record

INLINE_BODY = 32 * 1024
"""The size in bytes of the largest body that travels inside the header."""
MAX_NAME_LENGTH = 512
"""The most characters in a method name or a peer id."""

# How a call is answered.
UNARY = 0  # With one result or error.
CAST = 1  # Not at all.
STREAM = 2  # With the first items of a stream.


class CallRecord(NamedTuple):
    """Asks the receiver to run `method` with the arguments in `body` and `buffers`."""

    id: int
    method: str
    deadline_s: float | None
    """How long the caller will still wait, or None for no limit."""
    how: int
    """How the call is answered: `UNARY`, `CAST` or `STREAM`."""
    origin: str
    """The process for which the sender only relays the call, or ""."""
    body: Buffer
    buffers: Sequence[Buffer] = ()


class ResultRecord(NamedTuple):
    """Carries the result of call `id`."""

    id: int
    body: Buffer
    buffers: Sequence[Buffer] = ()


class ErrorRecord(NamedTuple):
    """Carries the error of call `id`, as `codec.encode_error` has encoded it."""

    id: int
    body: Buffer
    buffers: Sequence[Buffer] = ()


class CancelRecord(NamedTuple):
    """Says that nobody waits for call `id` any more. It is answered by a `TakenRecord`."""

    id: int


class TakenRecord(NamedTuple):
    """Says that call `id` no longer waits at the callee, since it has begun or never will.

    This frees the call's share of the caller's send window. It is sent for casts, for cancelled
    calls, and for large calls that take long.
    """

    id: int


class LostRecord(NamedTuple):
    """Says that the job has declared the process `peer` lost. See `calls.fence`."""

    peer: str


class HandOverRecord(NamedTuple):
    """Wraps a call or a result that carries futures. See `calls.references`."""

    id: int
    """The number of the hand-over."""
    body: Buffer
    buffers: Sequence[Buffer] = ()


class ReceiptRecord(NamedTuple):
    """Says that the owners of the futures in the hand-over `id` know of their new holder."""

    id: int


DecodedRecord = (
    CallRecord
    | ResultRecord
    | ErrorRecord
    | CancelRecord
    | TakenRecord
    | LostRecord
    | HandOverRecord
    | ReceiptRecord
)


_NUMBERS_BY_KIND: dict[type, int] = {
    CallRecord: 1,
    ResultRecord: 2,
    ErrorRecord: 3,
    CancelRecord: 4,
    TakenRecord: 5,
    LostRecord: 6,
    HandOverRecord: 7,
    ReceiptRecord: 8,
}
_CALL_NUMBER = _NUMBERS_BY_KIND[CallRecord]
_RESULT_NUMBER = _NUMBERS_BY_KIND[ResultRecord]

_Id = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=MAX_NAME_LENGTH)]
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=1e9)]
_How = Annotated[int, msgspec.Meta(ge=UNARY, le=STREAM)]
_Body = bytes | None
"""It is None if the body is the first buffer."""

_HEADER_FORMS: list[tuple[type[Any], Any]] = [
    (CallRecord, tuple[int, _Id, _Name, _Seconds | None, _How, _Body]),
    (CallRecord, tuple[int, _Id, _Name, _Seconds | None, _How, str, _Body]),
    (ResultRecord, tuple[int, _Id, _Body]),
    (ErrorRecord, tuple[int, _Id, _Body]),
    (CancelRecord, tuple[int, _Id]),
    (TakenRecord, tuple[int, _Id]),
    (LostRecord, tuple[int, _Name]),
    (HandOverRecord, tuple[int, _Id, _Body]),
    (ReceiptRecord, tuple[int, _Id]),
]
"""The headers that each kind may have. A call leaves its origin out if that is empty."""

_ORIGIN_FIELD_INDEX = CallRecord._fields.index("origin")
_CALL_WITHOUT_ORIGIN_LENGTH = _ORIGIN_FIELD_INDEX + 1
_MAX_HEADER_ITEMS = len(CallRecord._fields)

_new_tuple = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""
# Threads can share this packer, because it runs no Python code while it packs.
_pack = msgpack.Packer().pack


def _pack_header_start(kind: type, item_count: int) -> bytes:
    """Return the first two bytes of a header: the length of its array, and its kind's number."""
    items = [_NUMBERS_BY_KIND[kind]] * item_count
    start: bytes = _pack(items)[:2]
    return start


_DECODERS_BY_HEADER_START = {
    _pack_header_start(kind, len(form.__args__)): (kind, msgspec.msgpack.Decoder(form).decode)
    for kind, form in _HEADER_FORMS
}


def encode(message: DecodedRecord) -> Record:
    """Return the header and the buffers of `message`, whose fields are not checked here."""
    if isinstance(message, CallRecord):
        payload = (message.body, message.buffers)
        return encode_call(
            message.id, message.method, message.deadline_s, message.how, message.origin, payload
        )
    number = _NUMBERS_BY_KIND[type(message)]
    if isinstance(message, (ResultRecord, ErrorRecord, HandOverRecord)):
        return _encode_with_body([number, message.id], message.body, message.buffers)
    return Record(_pack((number, *message)))


def encode_call(
    id: int,
    method: str,
    deadline_s: float | None,
    how: int,
    origin: str,
    payload: tuple[Buffer, Sequence[Buffer]],
) -> Record:
    """Encode the fields of a `CallRecord`, without the cost of making one."""
    items: list[object] = [_CALL_NUMBER, id, method, deadline_s, how]
    # Every version reads the form without an origin, so processes can tell that theirs differ.
    if origin:
        items.append(origin)
    body, buffers = payload
    return _encode_with_body(items, body, buffers)


def encode_result(id: int, body: Buffer, buffers: Sequence[Buffer]) -> Record:
    """Encode the fields of a `ResultRecord`, without the cost of making one."""
    return _encode_with_body([_RESULT_NUMBER, id], body, buffers)


def _encode_with_body(items: list[object], body: Buffer, buffers: Sequence[Buffer]) -> Record:
    """Return the record whose header begins with `items`."""
    if len(body) > INLINE_BODY:
        items.append(None)
        return Record(_pack(items), (body, *buffers))
    items.append(body)
    return _new_tuple(Record, (_pack(items), buffers))


def decode(record: Record) -> DecodedRecord:
    """Check a record that has arrived, and return it as one of the classes. Raises `WireError`."""
    header, buffers = record
    try:
        kind, decode_header = _DECODERS_BY_HEADER_START[header[:2]]
        number, *fields = decode_header(header)
    except KeyError:
        raise _build_unknown_header_error(header) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise WireError("malformed message", str(error)[:200]) from None
    if kind is CallRecord and len(fields) == _CALL_WITHOUT_ORIGIN_LENGTH:
        fields.insert(_ORIGIN_FIELD_INDEX, "")

    # No field but a body is bytes or None at the end of a header.
    last_field = fields[-1]
    if type(last_field) is bytes:
        fields.append(buffers)
    elif last_field is None and buffers:
        fields[-1:] = (buffers[0], buffers[1:])
    elif last_field is None or buffers:
        raise WireError("malformed message", f"no body, or stray buffers, in kind {number}")
    message: DecodedRecord = _new_tuple(kind, fields)
    return message


def _build_unknown_header_error(header: bytes) -> WireError:
    """Build the error for a header that begins as none of `_HEADER_FORMS` does."""
    try:
        number, *fields = msgpack.unpackb(header, max_array_len=_MAX_HEADER_ITEMS, max_map_len=0)
    except (ValueError, TypeError) as error:
        return WireError("malformed message", str(error)[:200])
    if number in _NUMBERS_BY_KIND.values():
        return WireError("malformed message", f"{len(fields)} fields in kind {number}")
    return WireError("unknown message", str(number)[:20])


def is_call_of(header: bytes, method: str) -> bool:
    """Return whether a record is a call of `method`, judging from its header alone."""
    try:
        items = msgpack.unpackb(header, max_array_len=_MAX_HEADER_ITEMS, max_map_len=0)
        number, _, called, *_ = items
    except (ValueError, TypeError):
        return False
    return bool(number == _CALL_NUMBER and called == method)


def check_method_name(method: str) -> None:
    """Raise `MisuseError` for a method name that no peer would accept."""
    if not 0 < len(method) <= MAX_NAME_LENGTH:
        raise MisuseError(
            f"a method name has 1 to {MAX_NAME_LENGTH} characters, this one {len(method)}"
        )
    if not method.isascii() and not method.isprintable():
        raise MisuseError(f"a method name cannot have such characters: {method!a}")
