"""`NamedSharding`: ranks in a grid whose axes have names."""

import math
import pickle

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime import MisuseError, NamedSharding

GRID = NamedSharding(np.arange(12).reshape(2, 3, 2), ["pp", "dp", "tp"])


@st.composite
def grids(draw):
    """Draw a grid of up to three axes, with its ranks in any order."""
    shape = draw(st.lists(st.integers(1, 3), min_size=1, max_size=3))
    ranks = draw(st.permutations(range(math.prod(shape))))
    return NamedSharding(np.reshape(ranks, shape), ["pp", "dp", "tp"][: len(shape)])


def test_a_grid_knows_its_axes():
    assert GRID.shape == {"pp": 2, "dp": 3, "tp": 2}
    assert (GRID.ndim, GRID.size) == (3, 12)
    assert GRID.get_axis_index("tp") == 2
    assert GRID.get_axis_size("dp") == 3


@given(grids())
def test_the_coordinates_of_a_rank_lead_back_to_it(grid):
    for rank in range(grid.size):
        coords = grid.get_worker_coords(rank)
        assert grid.get_ranks(**coords) == rank
        assert grid.get_ranks_by_coord(**coords) == [rank]


@given(grids())
def test_the_ranks_at_a_coordinate_are_those_that_have_it_in_rising_order(grid):
    for axis, size in grid.shape.items():
        for index in range(size):
            there = [r for r in range(grid.size) if grid.get_worker_coords(r)[axis] == index]
            assert grid.get_ranks_by_coord(**{axis: index}) == there


def test_fixing_some_axes_gives_the_grid_of_the_others():
    assert GRID.get_ranks(dp=1) == NamedSharding([[2, 3], [8, 9]], ["pp", "tp"])


@pytest.mark.parametrize("index", [-1, 3])
def test_outside_of_the_grid_there_is_no_rank(index):
    assert GRID.get_ranks_by_coord(dp=index) == []
    with pytest.raises(MisuseError, match="outside"):
        GRID.get_ranks(dp=index)


def test_an_unknown_axis_or_rank_is_refused():
    with pytest.raises(MisuseError, match=r"no axis 'ddp'.*there are pp, dp, tp"):
        GRID.get_ranks_by_coord(ddp=0)
    with pytest.raises(MisuseError, match="rank 12 is not in"):
        GRID.get_worker_coords(12)


def test_grids_are_equal_if_names_and_places_are():
    grid = NamedSharding([[0, 1], [2, 3]], ["dp", "tp"])
    assert grid == pickle.loads(pickle.dumps(grid))
    assert grid != NamedSharding([[0, 2], [1, 3]], ["dp", "tp"])
    assert grid != NamedSharding([[0, 1], [2, 3]], ["tp", "dp"])
    assert grid != [[0, 1], [2, 3]]


def test_a_grid_does_not_change_after_it_is_made():
    layout = np.arange(2)
    grid = NamedSharding(layout, "dp")
    layout[0] = 7
    assert grid.get_ranks_by_coord() == [0, 1]
    with pytest.raises(ValueError, match="read-only"):
        grid.layout[0] = 7


@pytest.mark.parametrize(
    ("layout", "names", "words"),
    [
        ([[0], [1, 2]], ["dp", "tp"], "must have one length"),
        ([0, 0], ["dp"], "each rank once"),
        ([-1, 0], ["dp"], "whole number from 0"),
        ([0.0, 1.0], ["dp"], "whole number from 0"),
        ([], ["dp"], "must hold each rank"),
        ([[0, 1]], ["dp"], "2 axes needs as many different names"),
        ([[0, 1]], ["dp", "dp"], "2 axes needs as many different names"),
    ],
)
def test_a_wrong_layout_is_refused(layout, names, words):
    with pytest.raises(MisuseError, match=words):
        NamedSharding(layout, names)
