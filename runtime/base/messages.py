"""Declare the messages that processes exchange, and check them where they arrive.

A message is declared once, as a class in the `messages` module of the package that receives it:

    class GetKey(Request[StoredValue], tag="get"):
        key: str
        wait: bool = False

It travels as a plain dict, here `{"op": "get", "key": "lr"}`. The sender calls `encode`. The
receiver calls `decode` with the union of the messages that it understands, and then uses `match`.
"""

from __future__ import annotations

import functools
import operator
import os
from collections.abc import Mapping
from contextlib import suppress
from numbers import Real
from typing import Any, cast, get_args, get_origin, overload

import msgspec

from runtime.errors import ArgumentError, WireError

# msgpack carries these as they are. Without this list msgspec would turn them into base64.
_BINARY_TYPES = (bytes, bytearray, memoryview)


class Payload(msgspec.Struct, omit_defaults=True):
    """Typed data that needs no tag, because the receiver knows what to expect.

    Answers to requests are payloads, and so are the parts of a message.
    """


class Message(Payload, tag_field="op"):
    """Typed data whose tag tells the receiver which of several messages it is."""


class Request[AnswerT](Message):
    """A message that is answered with an `AnswerT`."""


def encode(value: object) -> Any:
    """Convert a message or an answer to the dicts, lists and scalars that travel.

    Raise `ArgumentError` if it holds something that is no plain data.
    """
    return msgspec.to_builtins(value, builtin_types=_BINARY_TYPES, enc_hook=_convert_lookalike)


def _convert_lookalike(value: Any) -> object:
    """Convert what users pass for plain data, such as NumPy's numbers and strings."""
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    with suppress(TypeError):
        return operator.index(value)
    if isinstance(value, Real):
        return float(value)
    raise ArgumentError(f"a message needs plain data, found {value!r:.80}")


@overload
def decode[T](data: object, expected: type[T]) -> T: ...
@overload
def decode(data: object, expected: object) -> Any: ...
def decode(data: object, expected: object) -> Any:
    """Convert data that has arrived to `expected`: a type, or a union of messages.

    Unknown fields are ignored. Raise `WireError` for an unknown tag, a missing field, or a value
    of the wrong type.
    """
    try:
        return msgspec.convert(data, expected, builtin_types=_BINARY_TYPES)
    except msgspec.ValidationError as error:
        raise WireError(f"{_describe_message(data)} is malformed: {error}") from None


def decode_answer[AnswerT](request: Request[AnswerT], data: object) -> AnswerT:
    """Convert data that has arrived to the answer that the class of `request` declares."""
    request_class: type = type(request)
    return cast(AnswerT, decode(data, find_answer_type(request_class)))


def get_tag(message: Message | type[Message]) -> str:
    """Return the name under which a message travels."""
    return str(message.__struct_config__.tag)


@functools.cache
def find_answer_type(request_class: type) -> object:
    """Return the answer type that a class has given to `Request[...]` or to a subclass."""
    for ancestor in request_class.__mro__:
        for base in vars(ancestor).get("__orig_bases__", ()):
            origin = get_origin(base)
            if isinstance(origin, type) and issubclass(origin, Request):
                return get_args(base)[0]
    raise TypeError(f"{request_class.__name__} declares no answer: extend Request[...]")


def _describe_message(data: object) -> str:
    if isinstance(data, dict) and "op" in data:
        return f"the message {data['op']!r}"
    return "a message"
