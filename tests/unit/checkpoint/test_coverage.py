"""Which pieces make up a tensor, and which steps could never be restored."""

import pytest

from runtime.checkpoint.coverage import Holding, assemble, find_fault


def hold(*shards):
    """Return the holdings of a vector of 8, from each rank's mesh and (offset, length) pairs."""
    holdings = []
    for rank, (mesh, *runs) in enumerate(shards):
        chunks = [{"blob": "b", "at": 0, "offset": [at], "shape": [count]} for at, count in runs]
        leaf = {"dtype": "float32", "shape": [8], "chunks": chunks}
        if mesh is not None:
            leaf |= {"mesh": mesh, "split": [0]}
        holdings.append(Holding(rank, leaf, {"b": f"blob of {rank}"}))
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
    assert [copy.ranks for copy in assemble(("w",), holdings)] == ranks
    assert find_fault({("w",): holdings}) is None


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
    fault = find_fault({("w",): hold(*shards)})
    assert "state['w']" in fault
    assert words in fault
