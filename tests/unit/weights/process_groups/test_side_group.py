"""Which backend a side group gets."""

from itertools import combinations, product

from runtime.weights.control.messages import Participant, SideGroupSpec
from runtime.weights.process_groups.side_group import uses_nccl


def test_nccl_is_used_only_if_each_member_has_a_gpu_of_its_own():
    for gpus in product(["", "a", "b", "c"], repeat=3):
        members = [Participant("peer", "address", "host", gpu=gpu) for gpu in gpus]
        is_any_shared = any(first == second for first, second in combinations(gpus, 2))
        spec = SideGroupSpec("id", tuple(members))
        assert uses_nccl(spec) == (all(gpus) and not is_any_shared), gpus
        assert not uses_nccl(SideGroupSpec("id", spec.members, may_use_nccl=False))
