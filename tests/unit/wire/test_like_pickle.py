"""A value arrives as after `pickle`, and the sender's value stays as it was."""

import copy
import os
import pickle
import random
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from runtime.errors import MisuseError
from runtime.wire import array_count, codec, plain_pickle, values
from runtime.wire.tensors import MIN_BORROWED_BYTES
from tests.unit.wire.random_values import Box, describe, list_leaves, make_value

SEED_COUNT = int(os.environ.get("RUNTIME_TEST_VALUES", "400"))


def send(value, seed=0, **options):
    """Return a copy of `value` whose buffers have lain in one block, at any offsets."""
    body, buffers = codec.encode(value, **options)
    gaps = random.Random(seed).choices([0, 1, 8, 16], k=len(buffers))
    block = memoryview(bytearray(sum(gaps) + sum(map(len, buffers))))
    received = []
    start = 0
    for gap, buffer in zip(gaps, buffers, strict=True):
        start += gap
        received.append(block[start : start + len(buffer)])
        received[-1][:] = buffer
        start += len(buffer)
    return codec.decode(body, received, **options)


def copy_by_pickle(value):
    """Copy a value as Python does. torch cannot load its own pickle of the newer dtypes."""
    try:
        return pickle.loads(pickle.dumps(value, 5))
    except AttributeError:
        return value


def check_abilities(leaf):
    """Do to a received tensor or array what works after `pickle`."""
    if isinstance(leaf, np.ndarray) and leaf.size:
        assert leaf.ctypes.data % 16 == 0
    if not isinstance(leaf, torch.Tensor) or leaf.is_sparse:
        return
    assert leaf.data_ptr() % 16 == 0
    assert not leaf._is_view()
    leaf.detach_()
    storage = leaf.untyped_storage()
    assert storage.resizable() or storage.nbytes() >= MIN_BORROWED_BYTES


@pytest.mark.filterwarnings("ignore")  # torch warns of its own sparse tensors and storages.
@pytest.mark.parametrize("first_seed", range(0, SEED_COUNT, 200))
def test_a_random_value_arrives_as_after_pickle(first_seed):
    for seed in range(first_seed, first_seed + 200):
        value = make_value(seed)
        before = describe(value)
        received = send(value, seed)
        assert describe(received) in (before, describe(copy_by_pickle(value))), seed
        for leaf in list_leaves(received):
            check_abilities(leaf)

        assert describe(value) == before, seed
        for leaf in list_leaves(value):
            if isinstance(leaf, torch.Tensor) and not leaf.is_sparse:
                assert leaf.untyped_storage().resizable(), seed


@pytest.mark.parametrize("wrap", [list, Box])
def test_a_small_part_keeps_no_memory_of_its_message(wrap):
    parts = [torch.ones(1024), np.ones(1024)]
    body, buffers = codec.encode(wrap(parts))
    block = bytearray(b"".join(buffers))
    received = codec.decode(body, [memoryview(block)[:4096], memoryview(block)[4096:]])
    block.clear()  # This raises while any view of the block exists.
    assert describe(received) == describe(wrap(parts))


def test_tied_tensors_stay_tied_in_a_deep_copy():
    weight = torch.zeros(2, 3)
    first, second = copy.deepcopy(send([weight, weight.t()]))
    first[0, 1] = 7
    assert second[1, 0] == 7


@pytest.mark.parametrize("view", [lambda x: x, lambda x: x[:, ::2], torch.nn.Parameter])
@pytest.mark.parametrize("bytes_left", [0, 4])
def test_a_tensor_whose_storage_was_freed_is_refused(view, bytes_left):
    tensor = view(torch.ones(4, 4))
    tensor.untyped_storage().resize_(bytes_left)
    with pytest.raises(MisuseError, match=r"\['w'\] .* cannot be sent: its storage was freed"):
        codec.encode({"w": tensor})


def test_the_keys_of_a_small_dict_are_not_interned():
    key = "a completion " * 9
    interned = sys.intern(key)
    (received,) = send({key: 1})
    assert received is not interned


def test_an_array_that_was_unpickled_is_plain_data():
    array = pickle.loads(pickle.dumps(np.ones(3, np.float32)))
    assert send(array, pickle=False).tolist() == [1, 1, 1]


def test_a_keyword_may_be_a_string_of_numpy():
    assert codec.decode_arguments(*codec.encode_arguments([], {np.str_("a"): 1})) == ([], {"a": 1})


def test_a_memoryview_in_fortran_order_is_refused_by_name():
    with pytest.raises(MisuseError, match=r"\[0\] \(memoryview\) cannot be pickled"):
        codec.encode([np.ones((2, 3), order="F").data])


class Sandbox:
    copy_count = 0

    def __reduce__(self):
        Sandbox.copy_count += 1
        return Sandbox, ()


class ToolError(Exception):
    """An error that keeps its sandbox out of its pickles."""

    def __init__(self, text, sandbox=None):
        super().__init__(text)
        self.sandbox = sandbox

    def __reduce__(self):
        return ToolError, self.args


@pytest.mark.parametrize(
    "wrap", [lambda error: error, lambda error: ExceptionGroup("", [error]), RuntimeError]
)
def test_an_error_leaves_behind_what_its_pickle_leaves_behind(wrap, monkeypatch):
    monkeypatch.setattr(Sandbox, "copy_count", 0)
    for error in (AttributeError("no x", name="x", obj=Sandbox()), ToolError("no", Sandbox())):
        received = codec.decode_error(*codec.encode_error(wrap(error)))
        assert isinstance(received, type(wrap(error)))
    assert Sandbox.copy_count == 0


@pytest.mark.parametrize("wrap", [list, Box])
def test_too_many_arrays_are_refused_before_most_are_encoded(wrap, monkeypatch):
    monkeypatch.setattr(array_count, "MAX_ARRAYS", 100)
    monkeypatch.setattr(plain_pickle, "COUNT_AFTER_BUFFERS", 5)
    monkeypatch.setattr(values, "COUNT_AFTER_BUFFERS", 5)
    arrays = [np.zeros(256) for _ in range(100)]
    assert len(codec.encode(wrap([*arrays, *arrays, np.zeros(1)])).buffers) == 100
    with pytest.raises(MisuseError, match="Join them into larger ones"):
        codec.encode(wrap([*arrays, torch.zeros(512)]))


def test_the_search_for_a_culprit_pickles_a_shared_object_a_few_times(monkeypatch):
    monkeypatch.setattr(Sandbox, "copy_count", 0)
    shared = Sandbox()
    samples = [SimpleNamespace(shared=shared) for _ in range(4000)]
    samples[-1].lock = threading.Lock()
    with pytest.raises(MisuseError, match=r"\[3999\]\.lock"):
        codec.encode(samples)
    assert Sandbox.copy_count < 20


def test_the_search_for_a_culprit_visits_each_node_of_a_tree_once():
    root = {"children": []}
    root["children"] += [{"parent": root} for _ in range(30)]
    root["children"][-1]["steps"] = range(3)
    with pytest.raises(MisuseError, match=r"\['children'\]\[29\]\['steps'\]"):
        codec.encode(root, pickle=False)
