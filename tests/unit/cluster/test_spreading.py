"""Which workers of a group get which arguments, and whose results count."""

import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime import MisuseError, NamedSharding
from runtime.cluster import spreading
from runtime.cluster.calls import CallPart

GRID = NamedSharding([[0, 1], [2, 3]], ["dp", "tp"])


def spread(grid, *args, sharded=(), replicated=(), equal=(), dummies=False, **kwargs):
    """Return the calls of `run_all_workers_sharded_data`, and the ranks whose results count."""
    common = kwargs.pop("common_kwargs", None)
    arguments = CallPart(range(grid.size), args, kwargs)
    return spreading.split_over_axes(grid, arguments, (sharded, replicated, equal), dummies, common)


def first_argument_by_rank(parts):
    return {rank: part.args[0] for part in parts for rank in part.ranks}


def test_all_workers_along_a_replicated_axis_get_the_item():
    parts, kept = spread(GRID, ["a", "b"], sharded=["dp"], replicated=["tp"])
    assert parts == [CallPart([0, 1], ["a"], {}), CallPart([2, 3], ["b"], {})]
    assert kept == [0, 1, 2, 3]


def test_of_a_replicated_output_only_the_first_result_counts():
    _, kept = spread(GRID, ["a", "b"], sharded="dp", replicated="tp", equal="tp")
    assert kept == [0, 2]


def test_along_a_free_axis_only_the_first_worker_is_called():
    parts, kept = spread(GRID, ["a", "b"], sharded=["dp"])
    assert first_argument_by_rank(parts) == {0: "a", 2: "b"}
    assert kept == [0, 2]


def test_dummy_calls_get_none_and_the_common_keywords():
    parts, kept = spread(
        GRID, ["a", "b"], sharded=["dp"], dummies=True, mask=[1, 2], common_kwargs={"lr": 0.1}
    )
    assert CallPart([1, 3], [None], {"mask": None, "lr": 0.1}) in parts
    assert CallPart([2], ["b"], {"mask": 2, "lr": 0.1}) in parts
    assert kept == [0, 2]


def test_arguments_are_nested_in_the_order_of_the_sharded_axes():
    parts, _ = spread(GRID, [["a", "b"], ["c", "d"]], sharded=["tp", "dp"])
    assert first_argument_by_rank(parts) == {0: "a", 2: "b", 1: "c", 3: "d"}


@given(st.lists(st.integers(1, 3), min_size=3, max_size=3), st.booleans(), st.data())
def test_on_any_grid_each_item_gives_one_result_in_the_order_of_the_items(shape, dummies, data):
    layout = data.draw(st.permutations(range(math.prod(shape))))
    grid = NamedSharding(np.reshape(layout, shape), ["pp", "dp", "tp"])
    axes = data.draw(st.permutations(grid.names))
    sharded = axes[: data.draw(st.integers(1, 3))]
    replicated = [axis for axis in axes[len(sharded) :] if data.draw(st.booleans())]
    sizes = [grid.shape[axis] for axis in sharded]
    items = np.arange(math.prod(sizes)).reshape(sizes)

    parts, kept = spread(
        grid,
        items.tolist(),
        sharded=sharded,
        replicated=replicated,
        equal=replicated,
        dummies=dummies,
    )

    got = first_argument_by_rank(parts)
    assert len(got) == sum(len(part.ranks) for part in parts)
    assert [item for rank, item in got.items() if rank in kept] == list(range(items.size))
    for rank in range(grid.size):
        coords = grid.get_worker_coords(rank)
        if all(coords[axis] == 0 for axis in axes if axis not in sharded + replicated):
            assert got[rank] == items[tuple(coords[axis] for axis in sharded)]
        else:
            assert got.get(rank, "no call") == (None if dummies else "no call")


@pytest.mark.parametrize(
    ("argument", "options", "words"),
    [
        ([1, 2, 3], {"sharded": "dp"}, "argument 1 has 3 items for axis 'dp' of size 2"),
        ([[1, 2], [3]], {"sharded": ["dp", "tp"]}, "1 items for axis 'tp' of size 2"),
        ([1, 2], {"sharded": "dp", "mask": [1]}, "mask has 1 items"),
        ([1, 2], {"sharded": "pp"}, "no axis 'pp'"),
        ([1, 2], {"sharded": "dp", "equal": "pp"}, "no axis 'pp'"),
        ([1, 2], {"sharded": "dp", "replicated": "dp"}, "as sharded or as replicated"),
        ([1, 2], {"sharded": ["dp", "dp"]}, "only once"),
    ],
)
def test_a_wrong_axis_or_length_is_refused(argument, options, words):
    with pytest.raises(MisuseError, match=words):
        spread(GRID, argument, **options)


@pytest.mark.parametrize("value", ["ab", b"ab", {0: "a", 1: "b"}, {1, 2}, 2, np.array(2)])
def test_what_is_no_list_is_not_taken_apart(value):
    with pytest.raises(MisuseError, match="not a list with an item for each worker"):
        spread(GRID, value, sharded="dp")
    with pytest.raises(MisuseError, match="not a list with an item for each worker"):
        spreading.split_into_items(value, {}, None)


def test_beside_a_data_list_keywords_go_to_all():
    parts = spreading.split_into_items(["a", "b"], {"stop": [1, 2]}, {"lr": 0.1})
    assert [part.args for part in parts] == [["a"], ["b"]]
    assert [part.kwargs for part in parts] == [{"stop": [1, 2], "lr": 0.1}] * 2


def test_without_a_data_list_each_keyword_is_a_list():
    parts = spreading.split_into_items(None, {"x": [1, 2], "y": np.array([3, 4])}, {"lr": 0.1})
    assert [part.kwargs for part in parts] == [
        {"x": 1, "y": 3, "lr": 0.1},
        {"x": 2, "y": 4, "lr": 0.1},
    ]


@pytest.mark.parametrize("lists", [{}, {"x": [1, 2], "y": [3]}])
def test_keywords_must_be_lists_of_one_length(lists):
    with pytest.raises(MisuseError, match="lists of one length"):
        spreading.split_into_items(None, lists, None)


def test_a_keyword_cannot_be_given_by_itself_and_to_all():
    with pytest.raises(MisuseError, match="lr is given by itself and in common_kwargs"):
        spreading.split_into_items(None, {"lr": [1, 2]}, {"lr": 3})
    with pytest.raises(MisuseError, match="lr is given by itself and in common_kwargs"):
        spread(GRID, sharded="dp", lr=[1, 2], common_kwargs={"lr": 3})


@pytest.mark.parametrize(
    ("axes", "ranks"),
    [(None, [0, 1, 2, 3]), ("tp", [0, 2]), (["dp"], [0, 1]), (["dp", "tp"], [0])],
)
def test_the_leading_ranks_are_the_first_on_the_given_axes(axes, ranks):
    assert spreading.list_leading_ranks(GRID, 4, axes) == ranks


def test_a_group_without_a_grid_has_ranks_but_no_axes():
    assert spreading.list_leading_ranks(None, 3, None) == [0, 1, 2]
    with pytest.raises(MisuseError, match="has no sharding_annotations"):
        spreading.list_leading_ranks(None, 3, ["tp"])
