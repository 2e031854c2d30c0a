"""Declares the records that two peers exchange: calls, their answers, and notices about them.

A record's header is one msgpack array: the number of its kind, its fields, and last its body if the
kind has one (see `wire.codec`). A body of more than `INLINE_BODY` bytes travels as the first buffer
instead, so that headers stay short.

Each kind is declared once, in `_RECORD_KINDS_BY_NUMBER`, which `encode` and `decode` follow. These
records travel for every call, so they have their own fast checks and do not use `base.messages`.
`calls/` decides what is done about them.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgpack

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


def _is_valid_id(id: object) -> bool:
    return type(id) is int and 0 <= id < 2**63


def _is_valid_peer(peer: object) -> bool:
    return type(peer) is str and 0 < len(peer) <= MAX_NAME_LENGTH


def _is_valid_call(
    id: object, method: object, deadline_s: object, how: object, origin: object
) -> bool:
    """Return whether the fields of a `CallRecord` have the right types and ranges."""
    if type(method) is not str or not 0 < len(method) <= MAX_NAME_LENGTH:
        return False
    if deadline_s is not None:
        if type(deadline_s) is not float and type(deadline_s) is not int:
            return False
        if not 0 <= deadline_s <= 1e9:  # NaN fails this, too.
            return False
    return _is_valid_id(id) and type(how) is int and UNARY <= how <= STREAM and type(origin) is str


_RECORD_KINDS_BY_NUMBER: dict[int, tuple[type[Any], Callable[..., bool], bool]] = {
    1: (CallRecord, _is_valid_call, True),
    2: (ResultRecord, _is_valid_id, True),
    3: (ErrorRecord, _is_valid_id, True),
    4: (CancelRecord, _is_valid_id, False),
    5: (TakenRecord, _is_valid_id, False),
    6: (LostRecord, _is_valid_peer, False),
    7: (HandOverRecord, _is_valid_id, True),
    8: (ReceiptRecord, _is_valid_id, False),
}
"""For each kind: its class, the check of its fields before the body, and whether it has a body."""
_RECORD_KINDS_BY_CLASS = {
    kind: (number, has_body) for number, (kind, _, has_body) in _RECORD_KINDS_BY_NUMBER.items()
}
_ORIGIN_FIELD_INDEX = CallRecord._fields.index("origin")
"""The index of the one field that is left out if it is empty."""
_MAX_HEADER_ITEMS = len(CallRecord._fields)

_new_tuple = tuple.__new__
"""Makes a named tuple in half the time that its class takes."""
_unpack = msgpack.unpackb
# Threads can share this packer, because it runs no Python code while it packs.
_pack = msgpack.Packer().pack


def encode(message: DecodedRecord) -> Record:
    """Return the header and the buffers of `message`, whose fields are not checked here."""
    fields: tuple[Any, ...] = message
    number, has_body = _RECORD_KINDS_BY_CLASS[type(message)]
    if not has_body:
        return Record(_pack((number, *fields)))
    if type(message) is CallRecord and not message.origin:
        # Every version reads this form, so processes can tell each other that theirs differ.
        fields = fields[:_ORIGIN_FIELD_INDEX] + fields[_ORIGIN_FIELD_INDEX + 1 :]
    body = fields[-2]
    buffers = fields[-1]
    if len(body) <= INLINE_BODY:
        header = _pack((number, *fields[:-1]))
        return _new_tuple(Record, (header, buffers))
    header = _pack((number, *fields[:-2], None))
    return Record(header, (body, *buffers))


def decode(record: Record) -> DecodedRecord:
    """Check a record that has arrived, and return it as one of the classes. Raises `WireError`."""
    header, buffers = record
    try:
        number, *fields = _unpack(header, max_array_len=_MAX_HEADER_ITEMS, max_map_len=0)
        kind, check_fields, has_body = _RECORD_KINDS_BY_NUMBER[number]
        body = fields.pop() if has_body else None
        if kind is CallRecord and len(fields) == _ORIGIN_FIELD_INDEX:
            fields.append("")
        is_valid = check_fields(*fields)  # Too many or too few fields raise `TypeError`.
    except KeyError:
        raise WireError("unknown message", str(number)[:20]) from None
    except (ValueError, TypeError, IndexError) as error:
        raise WireError("malformed message", str(error)[:200]) from None
    if not is_valid:
        raise WireError("malformed message", f"{reprlib.repr(fields):.200} in kind {number}")

    if type(body) is bytes:
        fields += (body, buffers)
    elif has_body and body is None and buffers:  # A large body has come as the first buffer.
        fields += (buffers[0], buffers[1:])
    elif has_body or buffers:
        raise WireError("malformed message", f"no body, or stray buffers, in kind {number}")
    message: DecodedRecord = _new_tuple(kind, fields)
    return message


def is_call_of(header: bytes, method: str) -> bool:
    """Return whether a record is a call of `method`, judging from its header alone."""
    try:
        number, _, called, *_ = _unpack(header, max_array_len=_MAX_HEADER_ITEMS, max_map_len=0)
    except (ValueError, TypeError):
        return False
    call_number, _ = _RECORD_KINDS_BY_CLASS[CallRecord]
    return bool(number == call_number and called == method)


def check_method_name(method: str) -> None:
    """Raise `MisuseError` for a method name that no peer would accept."""
    if not 0 < len(method) <= MAX_NAME_LENGTH:
        raise MisuseError(
            f"a method name has 1 to {MAX_NAME_LENGTH} characters, this one {len(method)}"
        )
    if not method.isascii() and not method.isprintable():
        raise MisuseError(f"a method name cannot have such characters: {method!a}")
