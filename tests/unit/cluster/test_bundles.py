"""Test how a cluster divides its bundles among its groups."""

import pytest

from runtime.cluster.bundles import Bundles, PlacementGroup
from runtime.control.membership.records import ClusterShape
from runtime.errors import ResourceInsufficientError


def make_bundles(counts, has_gpus=True):
    """Make the bundles of a cluster "a", as they are once the master has placed them."""
    bundles = Bundles(make_bundles, ClusterShape("a", counts), 1, (0, 1))
    for count in filter(None, counts):
        gpu_ids = tuple(map(str, range(count))) if has_gpus else ()
        bundles.placement_groups.append(PlacementGroup("h0", count, gpu_ids, 0))
    return bundles


def assign(bundles, group, max_groups=1, counts=(), tied=()):
    return bundles.assign(group, max_groups, list(counts), list(tied))


def test_groups_take_free_bundles_and_share_them_only_as_allowed():
    bundles = make_bundles([3])
    assert assign(bundles, "one", counts=[1]) == [(0, [0])]
    assert assign(bundles, "two") == [(0, [1]), (0, [2])]
    with pytest.raises(ResourceInsufficientError, match="one, two has these bundles of a; enable_"):
        assign(bundles, "three")
    assert assign(bundles, "three", 2, tied=[(0, [2, 0])]) == [(0, [2, 0])]
    with pytest.raises(ResourceInsufficientError, match="max_colocated_worker_groups is 2"):
        assign(bundles, "four", 2, counts=[2])
    assert len(assign(bundles, "four", None)) == 3
    for name in ("two", "four"):
        bundles.vacate(name)
    assert assign(bundles, "five") == [(0, [1])]


def test_without_gpus_groups_share_bundles_once_none_is_free():
    bundles = make_bundles([2], has_gpus=False)
    assert assign(bundles, "one", counts=[1]) == [(0, [0])]
    assert assign(bundles, "two") == [(0, [1])]
    assert assign(bundles, "three") == [(0, [0]), (0, [1])]


def test_the_master_numbers_the_bundles_across_the_nodes_that_have_any():
    bundles = make_bundles([2, 0, 3])
    assign(bundles, "tied", tied=[(1, [2, 0]), (0, [1])])
    assign(bundles, "rest")
    assert bundles.get_indices("tied") == [4, 2, 1]
    assert bundles.get_indices("rest") == [0, 3]
