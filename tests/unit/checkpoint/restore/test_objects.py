"""An object's `FixedLayout` is compared before a restore changes anything."""

import pytest
import torch

from runtime import CheckpointError
from runtime.checkpoint.restore.objects import FixedLayout
from tests.unit.checkpoint.restore.restores import restore
from tests.unit.checkpoint.saves import save


class Partition:
    def __init__(self, ranks):
        self.ranks = ranks
        self.loaded = None

    def state_dict(self):
        return {"layout": FixedLayout({"ranks": self.ranks}, "keep them"), "count": 1}

    def load_state_dict(self, state):
        self.loaded = state


def test_the_same_layout_is_restored(tmp_path):
    assert not save(tmp_path, Partition(2))
    assert restore(tmp_path, Partition(2)).loaded == {"layout": None, "count": 1}


@pytest.mark.parametrize(
    ("saved", "message"),
    [(Partition(4), "ranks=4, but has 2 here: keep them"), ({"count": 1}, "without 'layout'")],
)
def test_another_layout_or_none_is_refused(tmp_path, saved, message):
    assert not save(tmp_path, {"weight": torch.ones(2), "partition": saved})
    state = {"weight": torch.zeros(2), "partition": Partition(2)}
    with pytest.raises(CheckpointError, match=message):
        restore(tmp_path, state)
    assert not state["weight"].any()
