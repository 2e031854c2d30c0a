"""Decide which live tensors a restore may overwrite. `tests/gpu` has whole restores on a GPU."""

from contextlib import suppress
from types import SimpleNamespace

import pytest
import torch

from runtime.checkpoint.restore import devices
from runtime.checkpoint.restore.devices import DeviceMemory, LiveValue, ObjectLoadPlan


class PosingTensor(torch.Tensor):
    """A tensor in host memory that says that it lies on a GPU."""

    device = torch.device("cuda", 0)

    def cpu(self):
        return self.as_subclass(torch.Tensor).clone()


def make_zeros(*shape):
    return torch.zeros(shape).as_subclass(PosingTensor)


@pytest.fixture(autouse=True)
def _spare_only_the_largest_tensor(monkeypatch):
    monkeypatch.setattr(devices, "LARGE_BYTES", 0)
    monkeypatch.setattr(devices, "shard_of", lambda own, *_, **__: SimpleNamespace(local=own))


def load_ones(tensors, effect=lambda: None):
    """Run a plan, and return for each call of its loader which tensors were handed out in place."""
    plan = ObjectLoadPlan(DeviceMemory())
    staged = [plan.stage(torch.ones(own.shape), own, {"id": id(own)}) for own in tensors]
    calls = []

    def load():
        calls.append([tensor.is_in_place for tensor in staged])
        effect()

    with suppress(ZeroDivisionError):
        plan.run(load)
    return calls


def test_a_state_that_fits_into_the_spare_memory_overwrites_nothing():
    assert load_ones([make_zeros(4)]) == [[False]]


def test_only_dense_tensors_that_own_their_memory_are_overwritten():
    tied = make_zeros(4)
    flat = make_zeros(8)
    allowed = [make_zeros(2, 3).T, tied, tied, flat[:4], flat[4:]]
    contested = make_zeros(4)
    borrowed = make_zeros(8)[:4]
    refused = [make_zeros(0), make_zeros(1).expand(3), contested, contested[1:], borrowed, borrowed]
    assert load_ones(allowed + refused) == [[True] * len(allowed) + [False] * len(refused)]
    assert all(tensor.all() for tensor in allowed)
    assert not any(tensor.any() for tensor in refused)


def test_a_loader_that_spoils_its_input_is_called_again_with_copies():
    tensors = [make_zeros(4), make_zeros(4)]
    assert load_ones(tensors, tensors[0].zero_) == [[True, True], [False, False]]
    assert not tensors[1].any()


def test_a_loader_that_fails_leaves_the_old_values():
    tensors = [make_zeros(4), make_zeros(4)]
    assert load_ones(tensors, lambda: 1 / 0) == [[True, True]]
    assert not any(tensor.any() for tensor in tensors)


def test_a_live_value_is_found_by_its_saved_key():
    live = LiveValue({-1: "number", "2": "text", "list": ["a", "b", "c"]}, "plan")
    assert live.get_child("-1") == LiveValue("number", "plan")
    assert live.get_child("2") == LiveValue("text", "plan")
    items = live.get_child("list")
    assert items.get_child(2) == LiveValue("c", "plan")
    # A further item goes to the device of the last one, but must not overwrite it.
    assert items.get_child(3) == LiveValue("c", "plan", is_neighbour=True)
    assert items.get_child("key") == LiveValue([], "plan").get_child(0) == LiveValue(None, "plan")


def test_only_a_like_tensor_on_a_device_matches():
    assert LiveValue(make_zeros(2)).matches([2], torch.float32)
    for other in (make_zeros(3), make_zeros(2).half(), torch.zeros(2), None):
        assert not LiveValue(other).matches([2], torch.float32)


def test_only_ordinary_tensors_can_be_filled():
    with torch.inference_mode():
        frozen = torch.zeros(2)
    assert devices.can_be_filled(torch.nn.Parameter(torch.zeros(2)))
    for tensor in (frozen, make_zeros(2), torch.tensor([1j]).conj()):
        assert not devices.can_be_filled(tensor)
