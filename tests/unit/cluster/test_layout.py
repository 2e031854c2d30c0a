"""Each rank of a group gets its place, its GPUs and its variables from the group's bundles."""

from runtime.cluster.bundles import PlacementGroup
from runtime.cluster.layout import GroupLayout
from runtime.cluster.messages import GroupSettings

NODES = [PlacementGroup("a", 3, ("4", "5", "6"), 0), PlacementGroup("b", 1, ("0",), 1)]
TIED = [(1, [0]), (0, [2, 0]), (0, [1])]


def list_variable(name, **settings):
    setups = GroupLayout(NODES, TIED, 1).build_worker_setups(GroupSettings(**settings), "b", 7)
    return [setup.env[name] for setup in setups]


def test_nodes_and_local_ranks_are_numbered_in_the_order_of_the_ranks():
    assert list_variable("NODE_RANK") == ["0", "1", "1", "1"]
    assert list_variable("LOCAL_RANK") == ["0", "0", "1", "2"]
    assert list_variable("LOCAL_WORLD_SIZE") == ["1", "3", "3", "3"]


def test_a_worker_sees_its_own_gpu_first_and_then_those_of_its_tied_workers():
    assert list_variable("CUDA_VISIBLE_DEVICES") == ["0", "6,4", "4,6", "5"]


def test_with_rank_based_selection_the_workers_of_a_node_see_the_same_gpus():
    masks = list_variable("CUDA_VISIBLE_DEVICES", rank_based_gpu_selection=True)
    assert masks == ["0", "6,4,5", "6,4,5", "6,4,5"]


def test_the_users_variables_win():
    assert list_variable("MASTER_PORT", env_vars={"MASTER_PORT": "9"}) == ["9"] * 4


def test_only_the_first_of_tied_workers_is_told_their_bundles():
    setups = GroupLayout(NODES, TIED, 1).build_worker_setups(GroupSettings(), "b", 7)
    assert [setup.bundle_indices for setup in setups] == [(1, [0]), (0, [2, 0]), None, (0, [1])]


def test_bundles_share_a_gpu_only_if_they_have_one():
    both = [(0, [0]), (0, [1])]
    assert GroupLayout([PlacementGroup("a", 2, ("0", "0"), 0)], both, 0.5).shares_gpus
    assert not GroupLayout([PlacementGroup("a", 2, (), 0)], both, 0.5).shares_gpus
    assert not GroupLayout(NODES, TIED, 1).shares_gpus
