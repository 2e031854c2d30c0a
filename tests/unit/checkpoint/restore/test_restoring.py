"""A restore puts each value where it belongs, or raises before it changes anything."""

import copy

import numpy as np
import pytest
import torch

from runtime import CheckpointError, CheckpointManager
from tests.support.work_counters import CallCounter
from tests.unit.checkpoint.restore.restores import (
    assert_refused,
    make_layers,
    make_trainer,
    round_trip,
)
from tests.unit.checkpoint.saves import bits, save

__all__ = ["round_trip", "assert_refused"]  # These are fixtures.


def train(trainer):
    trainer["model"](torch.rand(4, 2)).square().sum().backward()
    trainer["optimizer"].step()
    return trainer


def list_moments(trainer):
    return [bits(trainer["optimizer"].state[layer.weight]) for layer in trainer["model"]]


@pytest.mark.parametrize("keys", [("model", "optimizer"), ("optimizer", "model")])
def test_moments_go_to_the_parameter_of_their_name(round_trip, keys):
    saved = train(make_trainer([0, 1, 2]))
    fresh = make_trainer([2, 0, 1])
    round_trip({key: saved[key] for key in keys}, {key: fresh[key] for key in keys})
    assert list_moments(fresh) == list_moments(saved)


def test_a_state_dict_names_parameters_as_its_module_does(round_trip):
    saved = train(make_trainer([0, 1, 2]))
    fresh = make_trainer([1, 2, 0])
    round_trip(*(one | {"model": one["model"].state_dict()} for one in (saved, fresh)))
    assert list_moments(fresh) == list_moments(saved)


def test_without_its_model_an_optimizer_goes_by_its_own_names(round_trip):
    saved = train(make_trainer([0, 1, 2], is_named=True))
    fresh = make_trainer([2, 0, 1], is_named=True)
    round_trip(saved, {"optimizer": fresh["optimizer"]})
    assert list_moments(fresh) == list_moments(saved)
    assert fresh["optimizer"].param_groups[0]["param_names"][0] == "2.weight"


def test_without_its_model_or_names_an_optimizer_goes_by_position(round_trip):
    saved = train(make_trainer([0, 1, 2]))
    fresh = make_trainer([0, 1, 2])
    round_trip(saved, {"optimizer": fresh["optimizer"]})
    assert list_moments(fresh) == list_moments(saved)


def test_other_names_go_by_position(round_trip):
    fresh = make_trainer([1], is_named=True)["optimizer"]
    round_trip(train(make_trainer([0], is_named=True))["optimizer"], fresh)
    assert fresh.param_groups[0]["param_names"] == ["1.weight"]


def test_an_optimizer_may_go_on_with_weights_from_another_key(round_trip, caplog):
    saved = train(make_trainer([0, 1, 2]))
    fresh = make_trainer([0, 1, 2])
    target = {"average": fresh["model"], "optimizer": fresh["optimizer"]}
    round_trip(saved | {"average": make_layers()}, target)
    assert list_moments(fresh) == list_moments(saved)
    assert not caplog.records


def test_a_dict_of_parameters_is_filled_in_place_and_names_the_moments(round_trip, caplog):
    saved = train(make_trainer([0, 1, 2]))
    fresh = make_trainer([2, 0, 1])
    round_trip(*(one | {"model": dict(one["model"].named_parameters())} for one in (saved, fresh)))
    assert bits(fresh["model"].state_dict()) == bits(saved["model"].state_dict())
    assert list_moments(fresh) == list_moments(saved)
    assert not caplog.records


def test_entries_of_an_inner_dict_that_were_not_saved_stay(round_trip):
    state = round_trip({"progress": {"epoch": 3}}, {"progress": {"epoch": 0, "step": 0}})
    assert state == {"progress": {"epoch": 3, "step": 0}}


@pytest.mark.parametrize("own", [None, {}, {1: 0}, {1: 0, 2: 0}])
def test_an_inner_dict_may_lack_saved_entries(round_trip, caplog, own):
    saved = {"counts": {1: 5, 2: 6}}
    assert round_trip(saved, {"counts": own}) == saved
    assert not caplog.records


@pytest.mark.parametrize(
    ("before", "now", "words"),
    [
        ([[0, 1]], [[0, 2]], r"saved for .*'1.weight'.*, but has .*'2.weight'"),
        ([[0], [1]], [[1], [0]], r"'1.weight'\] in group 0, but it was saved in group 1"),
    ],
)
def test_an_optimizer_of_other_parameters_is_refused(assert_refused, before, now, words):
    assert_refused(train(make_trainer(*before)), make_trainer(*now), words)


def test_the_state_of_another_algorithm_is_refused(assert_refused):
    sgd = make_trainer([0], kind=torch.optim.SGD)
    assert_refused(train(make_trainer([0])), sgd, "is SGD, but .* without dampening, momentum")


def test_settings_that_an_older_torch_did_not_have_may_be_missing(round_trip):
    saved = train(make_trainer([0]))
    del saved["optimizer"].param_groups[0]["fused"]
    assert list_moments(round_trip(saved, make_trainer([0]))) == list_moments(saved)


@pytest.mark.parametrize("key", ["model", "optimizer"])
def test_none_is_no_state_for_an_object_of_torch(assert_refused, key):
    assert_refused({"ema": None}, {"ema": make_trainer([0])[key]}, r"'ema'\] was saved as None")


def test_an_error_of_an_object_s_own_loading_names_its_place(round_trip):
    class Average(dict):
        state_dict = dict.copy
        load_state_dict = dict.update

    with pytest.raises(TypeError) as raised:
        round_trip({"ema": None}, {"ema": Average()})
    assert raised.value.__notes__ == ["raised while loading the saved None into state['ema']"]


def tie(layers):
    layers[2].weight = layers[0].weight
    return layers


def test_weights_that_were_trained_apart_are_not_tied(assert_refused):
    words = r"'0.weight'\] and .*'2.weight'\] were saved as separate tensors"
    assert_refused({"model": make_layers()}, {"model": tie(make_layers())}, words)


def test_equal_weights_may_be_tied_and_untied(round_trip):
    tied = tie(make_layers())
    untied = round_trip(tied, make_layers())
    assert bits(untied.state_dict()) == bits(tied.state_dict())
    assert bits(round_trip(untied, tie(make_layers())).state_dict()) == bits(tied.state_dict())


@pytest.mark.parametrize("library", [torch, np])
@pytest.mark.parametrize("view", [lambda a: a, lambda a: a.T, lambda a: a[1:, 1]])
def test_views_of_one_memory_need_values_that_agree(round_trip, assert_refused, library, view):
    whole = library.arange(6.0).reshape(3, 2)
    target = library.zeros_like(whole)
    assert_refused(
        {"a": whole, "b": view(whole + 1)}, {"a": target, "b": view(target)}, "share their memory"
    )
    assert not target.any()
    round_trip({"a": whole, "b": view(whole + 0)}, {"a": target, "b": view(target)})
    assert bits(target) == bits(whole)


def test_an_expanded_tensor_is_refused(assert_refused):
    assert_refused({"a": torch.rand(3)}, {"a": torch.zeros(1).expand(3)}, "share their memory")


@pytest.mark.parametrize("library", [torch, np])
@pytest.mark.parametrize(
    ("saved", "dtype", "kept", "lost"),
    [
        ("float32", "int64", -3.0, 0.31),
        ("float64", "int64", 2.0**62, 2.0**63),
        ("float32", "int32", 0.0, float("nan")),
        ("float32", "float16", float("-inf"), 70000.0),
        ("int64", "int8", -128, 128),
        ("int8", "uint8", 127, -1),
        ("int64", "bool", 1, 2),
        ("int64", "float32", -(2**40), 2**24 + 1),
        ("complex64", "float32", 2 + 0j, 2 + 1j),
    ],
)
@pytest.mark.filterwarnings("ignore:Casting complex values")
def test_a_value_that_its_new_dtype_cannot_hold_is_refused(
    tmp_path, library, saved, dtype, kept, lost
):
    def make(value, name):
        library_dtype = getattr(torch, name) if library is torch else np.dtype(name)
        return library.asarray([value], dtype=library_dtype)

    save(tmp_path, {"kept": make(kept, saved), "lost": make(lost, saved)})
    state = {"kept": make(7, dtype), "lost": make(7, dtype)}
    before = bits(state)
    with pytest.raises(CheckpointError, match=rf"'lost'\] was saved as {saved}, but is {dtype}"):
        CheckpointManager(tmp_path).restore(state)
    assert bits(state) == before
    assert CheckpointManager(tmp_path).restore({"kept": state["kept"]})["kept"].item() == kept


def with_buffer(value, kind=torch.nn.Module):
    module = kind()
    module.register_buffer("best", value)
    return module


@pytest.mark.parametrize("own", [torch.tensor([100]), torch.zeros(2)])
def test_a_buffer_that_does_not_fit_is_refused(assert_refused, own):
    assert_refused({"m": with_buffer(torch.tensor([0.31]))}, {"m": with_buffer(own)}, "'best'")


def test_a_module_that_loads_by_itself_may_resize_its_buffers(round_trip):
    class Growing(torch.nn.Module):
        def _load_from_state_dict(self, state, prefix, *_rest):
            self.best = state[f"{prefix}best"]

    saved = torch.nn.Sequential(with_buffer(torch.rand(3), Growing))
    fresh = round_trip(saved, torch.nn.Sequential(with_buffer(torch.tensor([1]), Growing)))
    assert bits(fresh[0].best) == bits(saved[0].best)


@pytest.mark.parametrize("is_filled", [False, True])
def test_plain_data_costs_no_call_for_each_number(tmp_path, monkeypatch, is_filled):
    # Hide the machine's processes. A restore looks among them for a writer, which costs some calls
    # for each, and a large host has thousands.
    monkeypatch.setattr("runtime.processes.proctable.iter_processes", lambda: iter(()))
    buffer = [{"ids": list(range(5000)), "reward": 0.5} for _ in range(10)]
    save(tmp_path, {"buffer": buffer})
    state = {"buffer": copy.deepcopy(buffer[:5]) if is_filled else []}
    manager = CheckpointManager(tmp_path)
    manager.restore()  # for the imports

    with CallCounter() as calls:
        manager.restore(state)
    assert state["buffer"] == buffer
    assert calls.count < 5000


PARAMETER_CONTAINERS = {
    "a dict": lambda layer, names: {"trained": {name: getattr(layer, name) for name in names}},
    "a dict with a buffer": lambda layer, names: {
        "trained": {name: getattr(layer, name) for name in names} | {"mean": torch.zeros(1)}
    },
    "a list": lambda layer, names: {"trained": [getattr(layer, name) for name in names]},
    "the state": lambda layer, names: {name: getattr(layer, name) for name in names},
}


@pytest.mark.parametrize("collect", PARAMETER_CONTAINERS.values(), ids=PARAMETER_CONTAINERS)
def test_a_target_that_lacks_a_saved_parameter_is_refused(round_trip, collect):
    saved, fresh = torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)
    with pytest.raises(CheckpointError, match=r"with ('bias'|1), but lacks them here"):
        round_trip(collect(saved, ["weight", "bias"]), collect(fresh, ["weight"]))
    assert not fresh.weight.equal(saved.weight)


def test_parameters_are_not_read_into_an_empty_dict_but_into_none(round_trip):
    saved = {"trained": dict(torch.nn.Linear(2, 2).named_parameters())}
    with pytest.raises(CheckpointError, match="restore into None"):
        round_trip(saved, {"trained": {}})
    assert round_trip(saved, {"trained": None})["trained"].keys() == {"weight", "bias"}
