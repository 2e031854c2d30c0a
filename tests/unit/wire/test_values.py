"""A value arrives as after `pickle`: the same types and values, and the same shared parts."""

from __future__ import annotations

import dataclasses
import gc
import importlib
import pickle as pickling
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime.errors import WireError
from runtime.wire import codec


@dataclasses.dataclass
class Box:
    held: Any


def _through(value: Any, **options: Any) -> Any:
    body, buffers = codec.encode(value, **options)
    received = [memoryview(bytearray(buffer)) for buffer in buffers]
    return codec.decode(body, received, **options)


def _tensor(seed: int) -> torch.Tensor:
    tensor = torch.arange(seed, seed + 6 * (1 + seed % 2 * 200)).reshape(2, -1).float()
    tensor = tensor.t() if seed % 3 == 0 else tensor
    return tensor.requires_grad_(seed % 5 == 0)


def _array(seed: int) -> numpy.ndarray:
    array = numpy.arange(seed, seed + 6 * (1 + seed % 2 * 200)).reshape(2, -1)
    return array.T if seed % 3 == 0 else array


PARTS = [
    lambda n: [n, "x"],
    lambda n: {"k": n},
    lambda n: {n, "x"},
    lambda n: frozenset({n}),
    lambda n: bytearray(n * (1 + n % 2 * 10_000)),
    lambda n: (n, [n]),
    _tensor,
    _array,
    lambda n: torch.nn.Parameter(_tensor(n).detach()),
    lambda n: numpy.float32(n),
    lambda n: Box([n]),
    lambda n: 2**70 + n,
    lambda n: None,
]


@st.composite
def shared(draw: st.DrawFn) -> Any:
    """A value in which some parts stand several times, some of them inside of others."""
    numbers = st.integers(0, 30)
    kinds = st.sampled_from(PARTS)
    pool = [draw(kinds)(draw(numbers)) for _ in range(draw(st.integers(1, 3)))]
    for _ in range(draw(st.integers(1, 4))):
        picked = draw(st.lists(st.sampled_from(range(len(pool))), min_size=1, max_size=4))
        items = [pool[place] for place in picked]
        how = draw(st.sampled_from([list, tuple, lambda parts: dict(enumerate(parts))]))
        pool.append(how(items))
    return pool[-1]


def _assert_alike(one: Any, other: Any, twins: dict[int, int]) -> None:
    """Compare types and values at every depth, and which parts are one and the same object."""
    assert type(one) is type(other)
    if one is None or isinstance(one, int | float | str | bytes):
        assert one == other
        return
    if not isinstance(one, tuple | frozenset):  # nobody can tell whether these are one or two
        if id(one) in twins:
            assert twins[id(one)] == id(other)
            return
        assert id(other) not in twins.values()
        twins[id(one)] = id(other)
    if isinstance(one, torch.Tensor):
        assert (one.dtype, one.shape, one.stride()) == (other.dtype, other.shape, other.stride())
        assert one.requires_grad == other.requires_grad
        assert torch.equal(one, other)
    elif isinstance(one, numpy.ndarray):
        assert (one.dtype, one.strides) == (other.dtype, other.strides)
        assert numpy.array_equal(one, other)
    elif isinstance(one, list | tuple):
        assert len(one) == len(other)
        for first, second in zip(one, other, strict=True):
            _assert_alike(first, second, twins)
    elif isinstance(one, dict):
        assert list(one) == list(other)
        for key in one:
            _assert_alike(one[key], other[key], twins)
    elif isinstance(one, Box):
        _assert_alike(one.held, other.held, twins)
    else:
        assert one == other


@settings(max_examples=150, deadline=None, derandomize=True)
@given(shared())
def test_a_value_arrives_as_after_pickle(value: Any) -> None:
    expected = pickling.loads(pickling.dumps(value, 5))
    _assert_alike(expected, _through(value), {})


@pytest.mark.parametrize("beside", [None, Box(1)], ids=["plain", "pickled"])
@pytest.mark.parametrize("size", [4, 100], ids=["small", "large"])
def test_tied_weights_travel_once_and_stay_tied(size: int, beside: Any) -> None:
    model = torch.nn.ModuleDict(
        {"embedding": torch.nn.Embedding(size, size), "head": torch.nn.Linear(size, size)}
    )
    model["head"].weight = model["embedding"].weight
    weights = dict(model.state_dict())
    assert weights["head.weight"] is not weights["embedding.weight"]  # two names for one storage
    weights["turned"] = weights["head.weight"].t()
    body, buffers = codec.encode([weights, beside])
    assert len(body) + sum(map(len, buffers)) < size * size * 4 + size * 4 + 1500
    got = _through([weights, beside])[0]
    got["embedding.weight"][0, 1] = 7
    assert got["head.weight"][0, 1] == 7
    assert got["turned"][1, 0] == 7
    assert got["head.bias"][1] != 7


def test_without_pickle_tied_weights_stay_tied_too() -> None:
    weight = torch.rand(50, 50)
    one, other, bare = _through([weight, weight, weight.detach()], pickle=False)
    assert one is other
    assert bare.data_ptr() == one.data_ptr()


def test_tied_weights_stay_tied_where_the_buffer_must_be_copied() -> None:
    weight = torch.rand(50, 50)
    body, (raw,) = codec.encode([weight, weight.detach()])
    misaligned = memoryview(bytearray(b"x" + bytes(raw)))[1:]
    for buffer in (misaligned, bytes(raw)):
        one, other = codec.decode(body, [buffer])
        assert one.data_ptr() == other.data_ptr()
        assert torch.equal(other, weight)


def test_views_of_parts_are_tensors_of_their_own_and_send_no_more_than_themselves() -> None:
    whole = torch.arange(1_000_000.0).reshape(1000, 1000)
    rows = [whole[1], whole[2], whole[:, 3], whole[::2, 3]]
    body, buffers = codec.encode(rows)
    assert len(body) + sum(map(len, buffers)) < 16_000
    assert all(map(torch.equal, _through(rows), rows))


def test_an_expanded_tensor_is_not_filled_up() -> None:
    wide = torch.rand(1000).expand(500, 1000)
    assert sum(map(len, codec.encode(wide).buffers)) == 4000
    assert torch.equal(_through(wide), wide)


@pytest.mark.parametrize("beside", [None, Box(1)], ids=["plain", "pickled"])
def test_what_stands_twice_is_sent_once(beside: Any) -> None:
    for part in (numpy.zeros(100_000), torch.zeros(100_000), bytes(400_000), bytearray(400_000)):
        body, buffers = codec.encode([part, {"again": part}, (part,), beside])
        assert len(body) + sum(memoryview(buffer).nbytes for buffer in buffers) < 801_000
        one, again, (inside,), _ = _through([part, {"again": part}, (part,), beside])
        assert one is again["again"] is inside


def test_attributes_of_a_tensor_come_along() -> None:
    tensor = torch.rand(30, 30)
    tensor.scale = 0.5  # type: ignore[attr-defined]
    got = _through({"t": tensor})["t"]
    assert got.scale == 0.5
    assert torch.equal(got, tensor)
    parameter = torch.nn.Parameter(torch.rand(30), requires_grad=False)
    parameter.sharded = True  # type: ignore[attr-defined]
    got = _through([parameter])[0]
    assert (type(got), got.requires_grad, got.sharded) == (torch.nn.Parameter, False, True)


CALLS_WHILE_IMPORTED = """
import threading
from runtime.errors import WireError
from runtime.wire import codec

class Reply:
    pass

got = []
encoded = codec.encode(Reply())
thread = threading.Thread(target=lambda: got.append(codec.decode(*encoded)), daemon=True)
thread.start()
thread.join(10)
"""


def test_a_module_may_wait_for_its_own_classes_while_it_is_imported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "calls_while_imported.py").write_text(CALLS_WHILE_IMPORTED)
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("calls_while_imported")
    assert [type(reply) for reply in module.got] == [module.Reply]


@pytest.mark.parametrize(
    ("value", "library"), [(torch.ones(1), "torch"), (numpy.ones(1), "numpy"), (Box(1), "numpy")]
)
def test_a_value_that_may_import_is_left_for_a_thread_that_may(value, library, monkeypatch):
    encoded = codec.encode([value])
    with monkeypatch.context() as patch:
        patch.setattr(importlib.import_module(library).__spec__, "_initializing", True)
        with pytest.raises(WireError) as raised:
            codec.decode(*encoded, may_import=False)
    assert raised.value.reason == "needs import"
    assert codec.decode(*encoded) == [value]


def test_a_tensor_needs_no_import_once_torch_is_there():
    assert codec.decode(*codec.encode(torch.ones(1)), may_import=False) == torch.ones(1)


def test_a_large_pickle_is_read_where_it_lies() -> None:
    size = 4 * 1024**2
    value = SimpleNamespace(state=b"x" * size, tokens=list(range(1000)))
    body, buffers = codec.encode(value)
    tracemalloc.start()
    try:
        decoded = codec.decode(body, buffers)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert decoded == value
    assert peak_bytes < 1.5 * size


@pytest.mark.parametrize("unpackable", [2**70, "\ud800"])
def test_a_finalizer_may_encode_while_msgpack_refuses_another_value(unpackable: Any) -> None:
    expected = codec.encode(7).body
    bodies = set()

    def encode_as_a_finalizer(*_: Any) -> None:
        bodies.add(codec.encode(7).body)

    thresholds = gc.get_threshold()
    gc.callbacks.append(encode_as_a_finalizer)
    gc.set_threshold(1)
    try:
        encoded = [codec.encode(["abc", unpackable]) for _ in range(20)]
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(encode_as_a_finalizer)
    assert codec.decode(*encoded[-1]) == ["abc", unpackable]
    assert bodies == {expected}
