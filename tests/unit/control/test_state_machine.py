"""Requests travel as plain data, and are checked where they arrive."""

import enum
from types import MappingProxyType

import numpy as np
import pytest

from runtime.base.messages import encode
from runtime.control.kv import GetKey, KvStore, PutKey
from runtime.control.messages import Heartbeat
from runtime.control.state_machine import decode_request, is_query
from runtime.errors import MisuseError


class Key(enum.StrEnum):
    LEARNING_RATE = "lr"


def test_a_request_arrives_as_it_was_sent():
    request = PutKey("lr", [b"\x00\xff"], if_version=0, ttl_s=1.5)
    assert decode_request(KvStore(), encode(request)) == request


def test_the_scalars_of_other_libraries_become_plain():
    sent = PutKey(np.str_("lr"), None, np.int64(3), np.float64(1.5))
    assert decode_request(KvStore(), encode(sent)) == PutKey("lr", None, 3, 1.5)
    assert encode(GetKey(Key.LEARNING_RATE)) == {"op": "get", "key": "lr"}
    assert encode(Heartbeat(MappingProxyType({"t-0": 1})))["steps"] == {"t-0": 1}


def test_a_value_that_cannot_travel_is_the_callers_mistake():
    with pytest.raises(MisuseError, match="needs plain data, found <object"):
        encode(GetKey(object()))


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ({"op": "get", "key": 3}, "'get' needs 'key' of type str, found 3"),
        ({"op": "put", "key": "k", "if_version": True}, "'if_version' of type int, found True"),
        ({"op": ["get"]}, "kv has no operation"),
        ({}, "kv has no operation None; it has delete, get, prefix, put, watch"),
    ],
)
def test_a_malformed_request_is_refused_in_words(data, words):
    with pytest.raises(MisuseError, match=words):
        decode_request(KvStore(), data)


def test_only_read_only_requests_are_queries():
    tags = ("get", "watch", "put", "delete", "unknown")
    assert [tag for tag in tags if is_query(KvStore(), {"op": tag})] == ["get", "watch"]
