"""An optimizer's `state_dict()` that training has left behind is warned of, and no other."""

import pytest
import torch

from runtime import CheckpointManager
from runtime.checkpoint import stale_copies
from runtime.checkpoint.save.staging import Stager

WARNING = "put the optimizer itself"


@pytest.fixture(autouse=True)
def forget_searches():
    stale_copies._warn_if_optimizer_has_state.cache_clear()


def make_optimizer(size, kind=torch.optim.AdamW):
    """Make an optimizer of `size` parameters. Each test has its own size, as garbage may linger."""
    return kind([torch.nn.Parameter(torch.ones(1)) for _ in range(size)])


def take_step(optimizer):
    sum(optimizer.param_groups[0]["params"]).backward()
    optimizer.step()


def test_a_dict_from_before_the_loop_is_warned_of_once(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(Stager, "save", lambda *_: None)  # It would start a process.
    optimizer = make_optimizer(31)
    state = {"optimizer": optimizer.state_dict()}
    checkpoints = CheckpointManager(tmp_path)
    for step in range(3):
        checkpoints.save(state, step)
        take_step(optimizer)
    assert caplog.text.count(WARNING) == 1


def test_a_dict_that_is_rightly_empty_is_not_warned_of(caplog):
    plain = make_optimizer(32, torch.optim.SGD)
    actor, waiting_critic = make_optimizer(33), make_optimizer(33)
    resettable = make_optimizer(34)
    initial = resettable.state_dict()
    for optimizer in (plain, actor, resettable):
        take_step(optimizer)

    for state in (
        {"optimizer": plain.state_dict()},
        {"actor": actor.state_dict(), "critic": waiting_critic.state_dict()},
        {"optimizer": resettable, "initial": initial},
    ):
        stale_copies.warn_of_early_optimizer_dicts(state)
    assert WARNING not in caplog.text
