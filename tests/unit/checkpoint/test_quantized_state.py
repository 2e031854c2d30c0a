"""Take the quantized state of an optimizer apart, and put it together again."""

import pytest
import torch

from runtime import CheckpointError, CheckpointManager
from runtime.checkpoint import quantized_state
from runtime.checkpoint.quantized_state import RECIPE, MisfitError, plan_assembly, take_apart
from tests.unit.checkpoint.saves import save


class ScaledCodes(torch.Tensor):
    """A tensor that keeps its values as integers and a scale, as those of torchao do."""

    def __new__(cls, codes, scale, settings):
        tensor = torch.zeros(codes.shape).as_subclass(cls)
        vars(tensor).update(codes=codes, scale=scale, settings=settings)
        return tensor

    def detach(self):
        return self

    def __tensor_flatten__(self):
        return ["codes", "scale"], self.settings

    @classmethod
    def __tensor_unflatten__(cls, parts, settings, shape, stride):
        return cls(parts["codes"], parts["scale"], settings)


def take_moment_apart(settings):
    moment = ScaledCodes(torch.tensor([1, 2]), torch.tensor(0.5), settings)
    optimizer = torch.optim.Optimizer.__new__(torch.optim.Optimizer)
    optimizer.param_groups = [{"params": [torch.zeros(2)]}]
    state = {"state": {0: {"moment": moment, "step": 3}, "n": 1}, "param_groups": [{"params": [0]}]}
    entries = take_apart(state, optimizer)["state"]
    assert (entries[0]["step"], entries["n"]) == (3, 1)
    return entries[0]["moment"]


def test_a_quantized_moment_comes_back_with_its_parts_and_settings():
    settings = {"signed": True, "blocks": [2, torch.int8]}
    saved = take_moment_apart(settings)
    assert saved[RECIPE]["place"] == {"shape": [2], "boxes": [[[0], [2]]]}
    moment = plan_assembly(saved[RECIPE], torch.zeros(2), ("moment",))(saved["parts"])
    assert (moment.codes.tolist(), moment.scale.item(), moment.settings) == ([1, 2], 0.5, settings)


def test_a_moment_whose_settings_are_no_plain_data_stays_whole():
    assert isinstance(take_moment_apart({"rounding": [round]}), ScaledCodes)


def test_another_shape_and_an_unknown_class_are_refused():
    recipe = take_moment_apart(None)[RECIPE]
    with pytest.raises(MisfitError, match=r"saved for \[2\] at \[0\] .* has \[3\] at \[0\]"):
        plan_assembly(recipe, torch.zeros(3), ("moment",))
    with pytest.raises(MisfitError, match="has 0 classes of that name"):
        plan_assembly(recipe | {"subclass": "torch.Parameter"}, torch.zeros(2), ("moment",))


@pytest.mark.parametrize(
    ("module", "block_size", "expected"),
    [("torchao.optim", 256, True), ("torchao.optim", float("inf"), False), ("own", 256, False)],
)
def test_only_optimizers_of_torchao_with_a_block_size_quantize_blocks(module, block_size, expected):
    kind = type("Adam", (), {"__module__": module, "block_size": block_size})
    assert quantized_state._quantizes_blocks(kind()) == expected


def test_a_quantized_weight_is_filled_in_place_and_only_if_its_class_is_the_same(tmp_path, caplog):
    class OtherCodes(ScaledCodes):
        pass

    assert not save(tmp_path, {"w": ScaledCodes(torch.tensor([1, 2]), torch.tensor(0.5), "signed")})
    for settings in ("signed", object(), "unsigned"):
        weight = ScaledCodes(torch.tensor([0, 0]), torch.tensor(0.0), settings)
        CheckpointManager(tmp_path).restore({"w": weight})
        assert (weight.codes.tolist(), weight.scale.item()) == ([1, 2], 0.5)
        assert ("was saved with 'signed'" in caplog.text) == (settings == "unsigned")
    with pytest.raises(CheckpointError, match="convert the model in the same way"):
        CheckpointManager(tmp_path).restore({"w": OtherCodes(weight.codes, weight.scale, "signed")})


def test_an_unsharded_moment_may_have_another_shape_than_its_parameter():
    moment = ScaledCodes(torch.tensor([1, 2]), torch.tensor(0.5), None)
    saved = quantized_state._take_tensor_apart(moment, torch.zeros(2, 3))
    assert isinstance(saved, dict)
    assert saved[RECIPE]["place"]["shape"] == [2, 3]
