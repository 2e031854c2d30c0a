"""References as arguments, in containers, and as results."""

import copy

import numpy as np
import pytest
import ray
from kit import stays_pending


@ray.remote
class Hand:
    def run(self, function, *args, **kwargs):
        return function(*args, **kwargs)


@pytest.fixture(scope="module")
def hands(session):
    return Hand.remote(), Hand.remote()


def after(gate, value):
    gate.wait()
    return value


def test_a_reference_given_directly_arrives_as_its_value(hands):
    a, b = hands
    got = b.run.remote(lambda x, *, y: (x, y), ray.put("put"), y=a.run.remote(lambda: "result"))
    assert ray.get(got) == ("put", "result")


def test_the_call_starts_when_its_argument_is_there(hands, gate):
    a, b = hands
    go = gate("go")
    later = b.run.remote(lambda x: x + 1, a.run.remote(after, go, 1))
    assert stays_pending(later)
    go.open()
    assert ray.get(later) == 2


def test_a_reference_in_a_container_stays_a_reference(hands):
    class Box:
        def __init__(self, inner):
            self.inner = inner

    def look(items, table, box):
        refs = [items[0], table["key"], box.inner]
        return [isinstance(ref, ray.ObjectRef) for ref in refs], ray.get(refs)

    got = hands[0].run.remote(look, [ray.put(1)], {"key": ray.put(2)}, Box(ray.put(3)))
    assert ray.get(got) == ([True] * 3, [1, 2, 3])


def test_an_unfinished_reference_in_a_container_does_not_hold_the_call_up(hands, gate):
    a, b = hands
    go = gate("go")

    def open_then_get(box):
        go.open()
        return ray.get(box[0])

    assert ray.get(b.run.remote(open_then_get, [a.run.remote(after, go, "value")])) == "value"


def test_a_returned_reference_is_not_unwrapped(hands):
    inner = ray.get(hands[0].run.remote(lambda: ray.put(np.ones(200_000))))
    assert isinstance(inner, ray.ObjectRef)
    assert ray.get(hands[1].run.remote(np.sum, inner)) == 200_000


def test_references_are_equal_and_hash_alike_after_a_journey(hands):
    ref = ray.put(1)
    other = ray.put(1)
    [back] = ray.get(hands[0].run.remote(lambda box: box, [ref]))
    assert back == ref != other
    assert back.hex() == ref.hex() == ref.binary().hex()
    assert {ref: "found"}[back] == "found"
    assert ray.get(copy.deepcopy([ref])) == [1]


def test_the_failure_of_an_argument_is_the_failure_of_the_call(hands, gate):
    a, b = hands
    ran = gate("ran")
    failed = b.run.remote(lambda _: ran.open(), a.run.remote(lambda: {}["missing"]))
    with pytest.raises(KeyError, match="missing"):
        ray.get(failed)
    assert ray.get(b.run.remote(lambda: "goes on")) == "goes on"
    assert not ran.is_open()


def test_a_shallow_copy_of_a_reference_has_its_value():
    assert ray.get(copy.copy(ray.put(1))) == 1
