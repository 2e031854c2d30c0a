"""Advice on a state names the cure, and looking for mistakes harms no right state."""

import pytest
import torch

from runtime.checkpoint.restore.settings import read_built_settings, read_settings_in_effect
from runtime.checkpoint.snapshot import Snapshot
from runtime.checkpoint.stale_copies import warn_of_early_optimizer_dicts
from runtime.errors import MisuseError


class Wrapper(torch.optim.Optimizer):
    """An optimizer that has neither a `state` nor a hash."""

    __hash__ = None

    def __init__(self, inner):
        self.param_groups = inner.param_groups


def test_checks_pass_over_an_optimizer_that_they_do_not_understand(caplog):
    inner = torch.optim.SGD([torch.ones(1) for _ in range(17)])
    state = {"optimizer": Wrapper(inner)}
    warn_of_early_optimizer_dicts({"wrapped": inner.state_dict()})
    assert not read_built_settings(state, is_new=True)
    assert not read_settings_in_effect(state, {})
    assert not caplog.messages


def test_torchs_loader_is_refused_with_the_name_of_ours():
    with pytest.raises(MisuseError, match=r"is a DataLoader.*runtime\.data\.loader"):
        Snapshot({"loader": torch.utils.data.DataLoader([1, 2])})
