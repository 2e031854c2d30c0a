"""Check what a `load=` function is given, and what it may return."""

from types import SimpleNamespace

import pytest
import torch

from runtime.errors import MisuseError, RuntimeFault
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


@pytest.mark.parametrize(
    "failure",
    [
        False,
        (False, "no session is open"),
        (False, "no such folder", 0),
        [(False, "no session is open")] * 3,
        {"success": False, "message": "no session is open"},
        SimpleNamespace(success=False),
        SimpleNamespace(ok=False),
        SimpleNamespace(is_error=True),
        KeyError("weight"),
    ],
)
def test_a_loader_that_returns_its_failure_fails_the_update(failure):
    with pytest.raises(RuntimeFault, match="not loaded") as raised:
        load_one_batch(lambda _: failure)
    assert repr(failure) in str(raised.value)


@pytest.mark.parametrize(
    "result", [None, 0, [], (True, "Success"), [False, None], {"success": True}, torch.zeros(2)]
)
def test_other_results_of_a_loader_are_no_failures(result):
    calls = []
    load_one_batch(lambda batch: calls.append(batch) or result)
    assert len(calls) == 1


def test_a_loader_that_only_returns_its_work_is_refused():
    async def load_async(weights):
        pass

    def load_lazily(weights):
        yield from weights

    with pytest.raises(MisuseError, match=r"coroutine .*load_async\(\), so nothing was loaded"):
        load_one_batch(lambda weights: load_async(weights))
    with pytest.raises(MisuseError, match=r"generator .*load_lazily\(\), so nothing was loaded"):
        load_one_batch(load_lazily)
