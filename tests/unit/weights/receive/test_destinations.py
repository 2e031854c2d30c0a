"""Check what a `load=` function is given, and what it may return."""

import pytest
import torch

from runtime.errors import MisuseError
from runtime.weights.planning.plan import LoadBatch
from runtime.weights.receive.destinations import LoaderDestination
from runtime.weights.shards import locate_tensors


def load_one_batch(load):
    layout = locate_tensors({"weight": torch.ones(2)}, writable=False).layout
    batch = LoadBatch(rounds=range(1), layout=layout)
    LoaderDestination(load, [batch], torch.device("cpu")).complete_rounds(1)


def test_a_loader_may_return_the_names_that_it_has_loaded():
    names = []

    def load(weights):
        names.extend(name for name, _ in weights)
        return set(names)

    load_one_batch(load)
    assert names == ["weight"]


def test_a_loader_that_only_returns_its_work_is_refused():
    async def load_async(weights):
        pass

    def load_lazily(weights):
        yield from weights

    with pytest.raises(MisuseError, match=r"coroutine .*load_async\(\), so nothing was loaded"):
        load_one_batch(lambda weights: load_async(weights))
    with pytest.raises(MisuseError, match=r"generator .*load_lazily\(\), which nobody runs"):
        load_one_batch(load_lazily)
