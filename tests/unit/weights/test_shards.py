"""A rank's tensors are found as they are, and refused where a write to them would go wrong."""

import re

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, parametrize
from torch.testing._internal.two_tensor import TwoTensor

from runtime.base.tensors.geometry import Box
from runtime.errors import MisuseError
from runtime.weights.planning.layouts import TensorPiece
from runtime.weights.shards import TensorShard, locate_tensors


def overwrite(weights, value=1.0):
    for _, view in locate_tensors(weights, writable=True).list_views():
        view.fill_(value)


def make_freed():
    tensor = torch.zeros(4)
    tensor.untyped_storage().resize_(0)
    return tensor


def test_a_module_gives_its_state_dict_with_ties_and_buffers():
    model = nn.Sequential(nn.Linear(2, 2, bias=False), nn.BatchNorm1d(2), nn.Linear(2, 2))
    model[2].weight = model[0].weight
    model.register_buffer("cache", torch.zeros(1), persistent=False)
    layout = locate_tensors(model, writable=True).layout
    assert [tensor.name for tensor in layout] == list(model.state_dict())
    assert {tensor.name: tensor.tied_to for tensor in layout if tensor.tied_to} == {
        "2.weight": "0.weight"
    }
    buffers = {tensor.name for tensor in layout if tensor.is_buffer}
    assert buffers == {"1.running_mean", "1.running_var", "1.num_batches_tracked"}


@pytest.mark.parametrize("is_inference", [False, True])
def test_lazily_conjugated_and_negated_views_keep_their_own_values(is_inference):
    with torch.inference_mode(is_inference):
        values = torch.tensor([1 + 2j, 3 + 4j])
        weights = {"z": values, "conj": values.conj(), "imag": values.imag}
        weights["negated"] = values.conj().imag
    views = locate_tensors(weights, writable=False).views
    assert views["conj"][0].resolve_conj().tolist() == [1 - 2j, 3 - 4j]
    assert views["negated"][0].resolve_neg().tolist() == [-2, -4]


def test_only_real_wrappers_leave_the_names():
    model = nn.ModuleDict({"module": nn.DataParallel(nn.Linear(1, 1, bias=False))})
    model["_orig_mod"] = nn.Linear(1, 1, bias=False)
    assert list(locate_tensors(model, writable=True).views) == ["module.weight", "_orig_mod.weight"]


def test_views_of_a_fused_weight_are_written_in_place():
    fused = torch.zeros(2, 6)
    weights = {
        "q": TensorShard(fused[:, :2], (0, np.int64(2)), torch.Size([2, 4])),
        "kv": [
            TensorShard(fused[:, 2:4], (0, 0), (2, 8)),
            TensorShard(fused[:, 4:], [0, 4], [2, 8]),
        ],
    }
    tensors = locate_tensors(weights, writable=True)
    tensors.find_view(TensorPiece("kv", Box((1, 5), (1, 1)))).fill_(7)
    assert fused.nonzero().tolist() == [[1, 5]]
    with pytest.raises(KeyError, match="does not hold"):
        tensors.find_view(TensorPiece("kv", Box((0, 1), (1, 2))))

    assert tensors.has_memory()
    fused.untyped_storage().resize_(0)
    assert not tensors.has_memory()


def test_tensors_of_inference_mode_are_written_outside_of_it():
    with torch.inference_mode():
        model = nn.Linear(2, 1)
        tensors = locate_tensors(model, writable=True)
    for _, view in tensors.list_views():
        view.fill_(2)
    with torch.inference_mode():
        assert model(torch.ones(2)).item() == 6

    model.double()
    tensors = locate_tensors(model, writable=True)
    tensors.find_view(TensorPiece("weight", Box((0, 1), (1, 1)))).fill_(3)
    assert model.weight.tolist() == [[2, 3]]


def test_a_write_gets_past_the_caches_of_autocast_and_parametrizations():
    model = nn.Linear(4, 1)
    with torch.autocast("cpu"):
        model(torch.ones(1, 4))
        overwrite(model)
        assert model(torch.ones(1, 4)).item() == 5

    model = parametrizations.weight_norm(nn.Linear(4, 1))
    with parametrize.cached():
        model(torch.ones(4))
        overwrite(model)
        assert model(torch.ones(4)).item() == 3


def test_a_hook_may_return_views_but_no_copies_to_a_receiver():
    def split(module, state, prefix, metadata):
        state["gate"], state["up"] = state.pop("weight").chunk(2)
        state["_extra_state"] = {"step": 1}

    def convert(module, state, prefix, metadata):
        state["up"] = state["up"].half()

    model = nn.Linear(2, 4, bias=False)
    model.register_state_dict_post_hook(split)
    overwrite(model)
    assert model.weight.eq(1).all()

    model.register_state_dict_post_hook(convert)
    assert locate_tensors(model, writable=False).layout[1].dtype == "float16"
    with pytest.raises(MisuseError, match="computes 'up'"):
        overwrite(model)


MATRIX = torch.zeros(4, 4)


@pytest.mark.parametrize(
    ("weights", "cause"),
    [
        ({}, "has no tensors"),
        ({"w": torch.zeros(3).expand(2, 3)}, "elements of 'w' share their memory"),
        ({"w": torch.zeros(5).unfold(0, 3, 1)}, "elements of 'w' share their memory"),
        ({"a": MATRIX, "b": MATRIX.t()}, "'a' and 'b' share memory"),
        ({"a": MATRIX[:, :2], "b": MATRIX[:, 3], "c": MATRIX[3, 1:3]}, "'a' and 'c' share memory"),
        ({"w": TwoTensor(MATRIX, MATRIX)}, "cannot be written in place"),
    ],
)
def test_a_receiver_refuses_what_a_write_would_spoil(weights, cause):
    with pytest.raises(MisuseError, match=re.escape(cause)):
        locate_tensors(weights, writable=True)


def test_a_sender_may_have_what_only_a_write_would_spoil():
    weights = {"a": MATRIX, "b": MATRIX.t(), "c": torch.zeros(3).expand(2, 3)}
    assert [tensor.tied_to for tensor in locate_tensors(weights, writable=False).layout] == [""] * 3
    assert locate_tensors({}, writable=False).layout == []


@pytest.mark.parametrize(
    ("make_weights", "cause"),
    [
        (lambda: nn.Linear(1, 1).parameters(), "not a generator"),
        (lambda: nn.Linear(1, 1, device="meta"), "'weight' is on the meta device"),
        (lambda: nn.LazyLinear(1), "'weight' is not initialized"),
        (lambda: {0: MATRIX}, "must be strings"),
        (lambda: {"model": {"w": MATRIX}}, "'model' is a dict"),
        (lambda: {"w": []}, "one or more TensorShards"),
        (lambda: {"w": MATRIX.to_sparse()}, "'w' is sparse"),
        (lambda: {"w": make_freed()}, "has been freed"),
        (lambda: {"w": TensorShard(MATRIX.numpy(), (0, 0), (4, 4))}, "holds a ndarray"),
        (lambda: {"w": TensorShard(MATRIX, 0, (4, 4))}, "one integer for each dimension"),
        (lambda: {"w": TensorShard(MATRIX, (0,), (4, 4))}, "does not fit"),
        (lambda: {"w": TensorShard(MATRIX, (4, 0), (4, 4))}, "does not fit"),
        (lambda: {"w": TensorShard(MATRIX, (-4, 0), (8, 4))}, "does not fit"),
        (lambda: {"w": [TensorShard(MATRIX, (row, 0), (8, 4)) for row in (0, 3)]}, "[3, 0]"),
        (lambda: {"w": [TensorShard(MATRIX, (0, 0), (n, 4)) for n in (4, 8)]}, "same shape="),
    ],
)
def test_bad_weights_are_refused_with_their_name(make_weights, cause):
    for writable in (False, True):
        with pytest.raises(MisuseError, match=re.escape(cause)):
            locate_tensors(make_weights(), writable=writable)
