"""What a `VirtualCluster` accepts. No job starts, since a cluster reserves at its first use."""

import pytest

from runtime import MisuseError, VirtualCluster
from runtime.cluster import virtual


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"gpus_per_bundle": 0}, "use_gpus=False"),
        ({"gpus_per_bundle": 2}, "bundle_indices_list"),
        ({"gpus_per_bundle": "0.5"}, "write a number"),
        ({"gpus_per_bundle": float("nan")}, "write a number"),
        ({"timeout": 5}, "together with wait=True"),
        ({"timeout": -1, "wait": True}, "positive number of seconds"),
        ({"gpu_ids": [0, 0]}, "different numbers"),
        ({"gpu_ids": "0,1"}, "write 'auto'"),
        ({"communication_backend": "mpi"}, "choose from"),
        ({"port_range": (9, 9)}, "high is excluded"),
    ],
)
def test_a_wrong_option_is_refused_with_what_to_write(options, words):
    with pytest.raises(MisuseError, match=words):
        VirtualCluster([2], **options)


def test_a_node_without_bundles_is_not_counted():
    cluster = VirtualCluster([2, 0, 3])
    assert (cluster.world_size(), cluster.node_count()) == (5, 2)


@pytest.mark.parametrize(
    ("gpu_ids", "by_node"),
    [
        ("auto", []),
        ([[3], [0, 1]], [[3], [0, 1]]),
        ([3, 0, 1], [[3], [0, 1]]),
        ([2, 3], [[2], [2, 3]]),
    ],
)
def test_gpu_ids_are_those_of_all_nodes_or_of_each(gpu_ids, by_node):
    assert virtual._split_gpu_ids(gpu_ids, [1, 2]) == by_node


@pytest.mark.parametrize("tied", [[], [(0, [])], [(0, [0, 0])], [(1, [0])], [0, 1], [(0, [[0]])]])
def test_tied_bundles_must_exist_and_be_named_once(tied):
    with pytest.raises(MisuseError, match="each bundle of"):
        virtual._check_bundle_indices_list(tied, [2], None)


@pytest.mark.parametrize("per_node", [0, 3, [1], [1, 3]])
def test_workers_per_node_must_fit_the_nodes(per_node):
    with pytest.raises(MisuseError, match=r"nodes have \[2, 2\] bundles"):
        virtual._check_workers_per_node(per_node, [2, 2])
