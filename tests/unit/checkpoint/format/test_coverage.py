"""Which pieces make up a tensor, and which steps could never be restored."""

import pytest

from runtime.base.tensors.geometry import Box
from runtime.checkpoint.format.coverage import Holding, Sharding, assemble, find_flawed_copy


def hold(*shards):
    """Return the holdings of a vector of 8, from each rank's mesh and (offset, length) pairs."""
    holdings = []
    for rank, (mesh, *runs) in enumerate(shards):
        sharding = Sharding("float32", (8,), mesh, split=() if mesh is None else (0,))
        boxes = tuple(Box((offset,), (length,)) for offset, length in runs)
        holdings.append(Holding(sharding, boxes, source=rank, ranks=[rank]))
    return holdings


@pytest.mark.parametrize(
    ("shards", "ranks"),
    [
        pytest.param([("a", (0, 8)), ("a",)], [(0,)], id="an empty shard"),
        pytest.param([("a", (0, 2), (4, 2)), ("a", (2, 2), (6, 2))], [(0, 1)], id="interleaved"),
        pytest.param([(None, (0, 8))] * 2, [(0,), (1,)], id="plain"),
        pytest.param([("a", (0, 4)), ("a", (4, 4))] * 2, [(0, 1), (2, 3)], id="replicas"),
        pytest.param(
            [("a", (0, 4)), ("b", (4, 4)), ("b", (0, 4)), ("a", (4, 4))],
            [(0, 3), (1, 2)],
            id="stages",
        ),
        pytest.param(
            [(None, (0, 4))] * 2 + [(None, (4, 4))] * 2, [(0, 2), (1, 3)], id="stages of format 2"
        ),
    ],
)
def test_each_copy_is_put_together_by_itself(shards, ranks):
    holdings = hold(*shards)
    assert [copy.ranks for copy in assemble(holdings)] == ranks
    assert find_flawed_copy(holdings) is None


@pytest.mark.parametrize(
    ("shards", "words"),
    [
        pytest.param([("a", (0, 4))], "no shard has element [4]", id="alone"),
        pytest.param([("a",)], "no shard has element [0]", id="alone and empty"),
        pytest.param([("a", (0, 4)), ("b", (4, 4))], "no shard has", id="halves of two stages"),
        pytest.param([("a", (0, 5)), ("a", (4, 4))], "overlap at element [4]", id="overlap"),
        pytest.param(
            [(None, (0, 4)), (None, (2, 4))], "no shard has element [6]", id="interleaved, format 2"
        ),
    ],
)
def test_a_tensor_that_is_not_covered_once_is_named(shards, words):
    copy, flaw = find_flawed_copy(hold(*shards))
    fault = copy.describe(("w",), flaw)
    assert "state['w']" in fault
    assert words in fault
