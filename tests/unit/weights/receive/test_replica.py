"""Which workers form a replica if the receiver names none."""

import sys

import pytest
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate
from torch.testing._internal.distributed.fake_pg import FakeStore

from runtime.calls import context
from runtime.cluster.group_worker import GroupWorker
from runtime.errors import MisuseError
from runtime.job import ActorInfo, Entry, RoleSpec
from runtime.weights.receive.replica import check_replica, choose_default_replica

WHOLE_ROLE = ("engine-0", "engine-1", "engine-2", "engine-3")


def make_worker(entry="rollout:Engine"):
    spec = RoleSpec("engine", "simple", Entry("object", entry), total=4)
    return ActorInfo("engine-2", "engine", rank=2, world_size=4, spec=spec)


@pytest.fixture
def tensors_of_two_ranks(monkeypatch):
    """Provide a DTensor that rank 2 of 4 shares with rank 3. The other ranks do not run."""
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # torch replaces it.
    dist.init_process_group("fake", store=FakeStore(), rank=2, world_size=4)
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("replica", "tp"))["tp"]
    yield {"weight": DTensor.from_local(torch.ones(2), mesh, [Replicate()])}
    dist.destroy_process_group()


def test_the_ranks_of_a_mesh_are_a_replica(tensors_of_two_ranks, monkeypatch):
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "4")
    replica = choose_default_replica(make_worker(), tensors_of_two_ranks, is_sharded=False)
    assert replica == ("engine-2", "engine-3")


def test_a_mesh_is_refused_if_its_ranks_are_not_the_launched_ones(
    tensors_of_two_ranks, monkeypatch
):
    monkeypatch.setenv("RANK", "2")
    monkeypatch.setenv("WORLD_SIZE", "8")
    with pytest.raises(MisuseError, match=r"name the workers that hold it, with replica="):
        choose_default_replica(make_worker(), tensors_of_two_ranks, is_sharded=False)


def test_shards_without_a_mesh_join_the_ranks_only_in_a_worker_group():
    in_group = make_worker(entry=f"{GroupWorker.__module__}:{GroupWorker.__name__}")
    assert choose_default_replica(in_group, {}, is_sharded=True) == WHOLE_ROLE
    assert choose_default_replica(in_group, {}, is_sharded=False) == ("engine-2",)
    assert choose_default_replica(make_worker(), {}, is_sharded=True) == ("engine-2",)


def test_a_rank_that_has_just_joined_a_known_role_is_found(job, monkeypatch):
    current = context.get_current()
    roles = dict(current.directory.roles())
    outdated = roles | {"trainer": roles["trainer"][:1]}

    async def refresh():
        outdated.update(roles)

    monkeypatch.setattr(current.directory, "roles", lambda: outdated)
    monkeypatch.setattr(current.control, "refresh", refresh)
    assert check_replica(roles["trainer"][0], [0, 1]) == ("trainer-0", "trainer-1")
