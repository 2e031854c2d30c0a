"""What the records between two peers say: calls, their answers, and that one is given up or has begun.

A record's header is one msgpack array: the kind, the fields, and last the body, where the kind has one (see `wire.codec`). A body
of more than `INLINE_BODY` bytes travels as the first buffer instead, so that headers stay short. Each kind is declared once, in
`_DECLARED`; `encode` and `decode` do what it says. What is done about a message is decided in `calls/`.
"""

from __future__ import annotations

import reprlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import msgpack

from runtime.errors import MisuseError, WireError
from runtime.wire.frames import Buffer, Record

INLINE_BODY = 32 * 1024
MAX_NAME_LENGTH = 512
"""Characters of a method name."""

UNARY, CAST, STREAM = range(3)
"""How a call is answered: once; not at all; with the first items of a stream."""


class CallRecord(NamedTuple):
    """Do `method`. `deadline_s`: how long the caller will still wait, None for ever.

    `origin` is the process for which the sender only passes the call on, or "".
    """

    id: int
    method: str
    deadline_s: float | None
    how: int
    origin: str
    body: Buffer
    buffers: Sequence[Buffer] = ()


class ResultRecord(NamedTuple):
    """The answer to call `id`."""

    id: int
    body: Buffer
    buffers: Sequence[Buffer] = ()


class ErrorRecord(NamedTuple):
    """Call `id` failed; the body is of `codec.encode_error`."""

    id: int
    body: Buffer
    buffers: Sequence[Buffer] = ()


class CancelRecord(NamedTuple):
    """Nobody waits for call `id` any more. It is answered by `TakenRecord`."""

    id: int


class TakenRecord(NamedTuple):
    """Call `id` does not wait here any longer: it has begun, or never will. The caller may send as much again. Sent for casts, for
    cancelled calls, and for large ones that take long."""

    id: int


class LostRecord(NamedTuple):
    """The job has declared the process `peer` lost. See `peer.fence`."""

    peer: str


DecodedRecord = CallRecord | ResultRecord | ErrorRecord | CancelRecord | TakenRecord | LostRecord


def _is_id(id: object) -> bool:
    return type(id) is int and 0 <= id < 2**63


def _is_peer(peer: object) -> bool:
    return type(peer) is str and 0 < len(peer) <= MAX_NAME_LENGTH


def _is_call(id: object, method: object, left: object, how: object, origin: object) -> bool:
    named = type(method) is str and 0 < len(method) <= MAX_NAME_LENGTH and type(origin) is str
    # Written so that NaN fails, too.
    timed = left is None or ((type(left) is float or type(left) is int) and 0 <= left <= 1e9)
    return _is_id(id) and named and timed and type(how) is int and UNARY <= how <= STREAM


_DECLARED: dict[int, tuple[type[Any], Callable[..., bool], bool]] = {
    1: (CallRecord, _is_call, True),
    2: (ResultRecord, _is_id, True),
    3: (ErrorRecord, _is_id, True),
    4: (CancelRecord, _is_id, False),
    5: (TakenRecord, _is_id, False),
    6: (LostRecord, _is_peer, False),
}
"""By its number: a kind, the check of its fields before the body, and whether it has a body."""
_BY_TYPE = {kind: (number, has_body) for number, (kind, _, has_body) in _DECLARED.items()}
_ORIGIN = CallRecord._fields.index("origin")
"""The place of the field that a call leaves out if it is empty."""
_new = tuple.__new__
"""Makes tuples with names in half the time that their classes take: for what is done for every call."""
_unpack = msgpack.unpackb
_pack = msgpack.Packer().pack  # runs no code of ours or of users while it packs: safe to share


def encode(message: DecodedRecord) -> Record:
    """The record of a message that this process vouches for."""
    fields: tuple[Any, ...] = message
    number, has_body = _BY_TYPE[type(message)]
    if not has_body:
        return Record(_pack((number, *fields)))
    if type(message) is CallRecord and not message.origin:
        # Every version reads this form, so processes can tell each other that theirs differ.
        fields = fields[:_ORIGIN] + fields[_ORIGIN + 1 :]
    body, buffers = fields[-2], fields[-1]
    if len(body) <= INLINE_BODY:
        return _new(Record, (_pack((number, *fields[:-1])), buffers))
    return Record(_pack((number, *fields[:-2], None)), (body, *buffers))


def decode(record: Record) -> DecodedRecord:
    """What a record says. Raises `WireError`, and nothing else, for anything amiss."""
    header, buffers = record
    try:
        number, *fields = _unpack(header, max_array_len=len(CallRecord._fields), max_map_len=0)
        kind, check, has_body = _DECLARED[number]
        body = fields.pop() if has_body else None
        if kind is CallRecord and len(fields) == _ORIGIN:
            fields.append("")
        fits = check(*fields)  # `TypeError` for too many or too few
    except KeyError:
        raise WireError("unknown message", str(number)[:20]) from None
    except (ValueError, TypeError, IndexError) as error:
        raise WireError("malformed message", str(error)[:200]) from None
    if not fits:
        raise WireError("malformed message", f"{reprlib.repr(fields):.200} in kind {number}")
    if type(body) is bytes:
        fields += body, buffers
    elif has_body and body is None and buffers:
        fields += buffers[0], buffers[1:]
    elif has_body or buffers:
        raise WireError("malformed message", f"no body, or stray buffers, in kind {number}")
    message: DecodedRecord = _new(kind, fields)
    return message


def is_call_of(header: bytes, method: str) -> bool:
    """Tell from its header alone whether a record calls `method`."""
    try:
        number, _, called, *_ = _unpack(
            header, max_array_len=len(CallRecord._fields), max_map_len=0
        )
    except (ValueError, TypeError):
        return False
    return bool(number == _BY_TYPE[CallRecord][0] and called == method)


def check_method_name(method: str) -> None:
    """Raises `MisuseError` for a method name that no peer would accept."""
    if not 0 < len(method) <= MAX_NAME_LENGTH:
        raise MisuseError(
            f"a method name has 1 to {MAX_NAME_LENGTH} characters, this one {len(method)}"
        )
    if not method.isascii() and not method.isprintable():
        raise MisuseError(f"a method name cannot have such characters: {method!a}")
