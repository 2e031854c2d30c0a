"""Which backend a side group gets."""

from itertools import combinations, product

import pytest
import torch

from runtime.weights.control.messages import Participant, SideGroupSpec
from runtime.weights.process_groups import side_group
from runtime.weights.process_groups.side_group import uses_nccl


def test_nccl_is_used_only_if_each_member_has_a_gpu_of_its_own():
    for gpus in product(["", "a", "b", "c"], repeat=3):
        members = [
            Participant("peer", "address", "host", gpu=gpu, nccl_release="2.30.7") for gpu in gpus
        ]
        is_any_shared = any(first == second for first, second in combinations(gpus, 2))
        spec = SideGroupSpec("id", tuple(members))
        assert uses_nccl(spec) == (all(gpus) and not is_any_shared), gpus
        assert not uses_nccl(SideGroupSpec("id", spec.members, may_use_nccl=False))


@pytest.mark.parametrize(
    ("setting", "has_started_cuda", "device", "is_nccl_recommended"),
    [
        ("auto", False, "cpu", False),
        ("auto", True, "cuda:3", True),
        ("nccl", True, "cuda:3", False),
        ("nccl", False, "cuda:3", False),
    ],
)
def test_a_sender_in_host_memory_uses_its_gpu_only_on_request(
    monkeypatch, setting, has_started_cuda, device, is_nccl_recommended
):
    monkeypatch.setattr(side_group, "_read_backend_setting", lambda: setting)
    monkeypatch.setattr(side_group, "describe_participant", lambda device, why="": (device, why))
    monkeypatch.setattr(side_group.gpu, "is_cuda_started", lambda: has_started_cuda)
    monkeypatch.setattr(side_group.gpu, "get_selected", lambda: 3)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    described_device, why_no_nccl = side_group.describe_sender(torch.device("cpu"))
    assert described_device == torch.device(device)
    assert ("RUNTIME_WEIGHTS_BACKEND=nccl" in why_no_nccl) == is_nccl_recommended
