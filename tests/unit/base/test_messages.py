"""Messages arrive as what was sent, or are refused by name."""

from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple, TypeVar

import msgpack
import numpy as np
import pytest

from runtime.base.messages import Message, Payload, Request, decode, decode_answer, encode, get_tag
from runtime.errors import ArgumentError, WireError

T = TypeVar("T")


class Where(NamedTuple):
    host: str
    port: int


class Stored(Payload):
    value: bytes
    version: int


class KeyRequest(Request[T]):
    machine: ClassVar[str] = "kv"


class Get(KeyRequest[Stored | None], tag="get"):
    key: str
    wait: bool = False


class Delete(Request[None], tag="delete"):
    key: str


class Put(Message, tag="put"):
    path: str
    value: bytes
    where: Where
    by_rank: dict[int, float]
    anything: Any = None


def carry(value):
    packed = msgpack.packb(encode(value), unicode_errors="surrogateescape")
    return msgpack.unpackb(packed, strict_map_key=False, unicode_errors="surrogateescape")


def test_a_message_travels_as_a_dict_without_its_defaults():
    assert encode(Get("lr")) == {"op": "get", "key": "lr"}
    assert get_tag(Get) == get_tag(Get("lr")) == "get"


def test_a_message_arrives_as_it_was_sent():
    undecodable_name = b"caf\xe9".decode(errors="surrogateescape")
    sent = Put(undecodable_name, b"\0\xff", Where("a", 1), {3: float("inf")}, {"x": [1, None]})
    assert decode(carry(sent), Get | Put) == sent


def test_a_field_of_a_later_version_is_ignored():
    assert decode({"op": "get", "key": "lr", "colour": "red"}, Get | Put) == Get("lr")


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ({"op": "get"}, "'get' is malformed.*`key`"),
        ({"op": "get", "key": 3}, "'get' is malformed.*`str`.*key"),
        ({"op": "get", "key": "a", "wait": 1}, "`bool`.*wait"),
        ({"op": "fly"}, "'fly' is malformed"),
        ({"key": "a"}, "a message is malformed.*`op`"),
        ([], "a message is malformed"),
    ],
)
def test_a_malformed_message_is_refused_by_name(data, words):
    with pytest.raises(WireError, match=words):
        decode(data, Get | Put)


def test_an_answer_is_checked_against_what_its_request_declares():
    assert decode_answer(Get("lr"), carry(Stored(b"1", 2))) == Stored(b"1", 2)
    assert decode_answer(Get("lr"), None) is None
    assert decode_answer(Delete("lr"), None) is None
    with pytest.raises(WireError, match="version"):
        decode_answer(Get("lr"), {"value": b"1"})


def test_what_stands_for_plain_data_arrives_as_plain_data():
    by_rank = MappingProxyType({np.int64(3): np.float32(0.5)})
    sent = Put(Path("/a"), b"", Where(np.str_("h"), np.int32(1)), by_rank)
    assert decode(carry(sent), Put) == Put("/a", b"", Where("h", 1), {3: 0.5})
    with pytest.raises(ArgumentError, match="plain data, found <object"):
        encode(Get(object()))
