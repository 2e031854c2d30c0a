"""A state that cannot resume its training is named, and other states are left alone."""

import pytest
import torch

from runtime import MisuseError
from runtime.base.logs import warn_once
from runtime.checkpoint.save.unsaved_weights import refuse_placeholders, warn_of_unsaved_weights
from runtime.checkpoint.snapshot import Snapshot


@pytest.fixture
def is_warned(caplog):
    def check(**state):
        warn_once.cache_clear()
        caplog.clear()
        warn_of_unsaved_weights(Snapshot(state))
        return "trains tensors that are not in the state" in caplog.text

    return check


@pytest.mark.parametrize("shape", [(16,), (4, 4)])
def test_master_weights_must_be_in_the_state(is_warned, shape):
    model = torch.nn.Linear(4, 4).bfloat16()
    master = model.weight.detach().float().view(shape)
    optimizer = torch.optim.Adam([master, model.bias])
    master.grad = master.clone()
    optimizer.step()

    assert is_warned(model=model, optimizer=optimizer)
    assert is_warned(model=model.state_dict(), optimizer=optimizer)
    assert not is_warned(model=model, optimizer=optimizer, master=master)
    assert not is_warned(model=model, optimizer=optimizer, master=master.clone())


def test_a_trained_module_that_was_forgotten_is_named(is_warned):
    actor = torch.nn.Linear(4, 4)
    critic = torch.nn.Linear(4, 4)
    optimizer = torch.optim.Adam([*actor.parameters(), *critic.parameters()])
    assert is_warned(actor=actor, optimizer=optimizer)
    critic.requires_grad_(False)
    assert not is_warned(actor=actor, optimizer=optimizer)


def test_usual_states_get_no_warning(is_warned):
    model = torch.nn.Linear(4, 4)
    optimizer = torch.optim.Adam(model.parameters())
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    copies = {name: tensor.clone() for name, tensor in model.state_dict().items()}

    assert not is_warned(model=model, optimizer=optimizer, schedule=schedule)
    assert not is_warned(optimizer=optimizer)
    assert not is_warned(model=copies, average=torch.nn.Linear(4, 4), optimizer=optimizer)


def test_only_the_empty_parameters_of_zero_are_refused():
    model = torch.nn.LayerNorm(0)
    refuse_placeholders(Snapshot({"model": model}))
    model.bias.ds_shape = (4,)
    with pytest.raises(MisuseError, match=r"state\['model'\]\['bias'\] is only a placeholder"):
        refuse_placeholders(Snapshot({"model": model}))


def test_placeholders_beside_their_partitions_are_saved_with_a_warning(caplog):
    model = torch.nn.LayerNorm(0)
    model.bias.ds_shape = (4,)
    model.bias.ds_tensor = torch.ones(2)
    for partitions in ([model.bias.ds_tensor], {"fp32_flat_groups": [torch.ones(2)]}):
        warn_once.cache_clear()
        refuse_placeholders(Snapshot({"model": model, "zero": partitions}))
    assert caplog.text.count("is only a placeholder") == 2


def test_frozen_placeholders_get_one_warning_and_do_not_hide_a_trained_one(caplog):
    warn_once.cache_clear()
    base = torch.nn.LayerNorm(0).requires_grad_(False)
    base.weight.ds_shape = base.bias.ds_shape = (4,)
    adapter = torch.nn.LayerNorm(0)
    state = {"model": torch.nn.Sequential(base, adapter)}
    refuse_placeholders(Snapshot(state), may_warn=False)
    assert not caplog.text
    refuse_placeholders(Snapshot(state))
    assert caplog.text.count("leave out the frozen parameters") == 1

    adapter.bias.ds_shape = (4,)
    with pytest.raises(MisuseError, match=r"1\.bias'\] is only a placeholder"):
        refuse_placeholders(Snapshot(state), may_warn=False)
