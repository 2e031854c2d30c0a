"""The collective operations, as verl's checkpoint engines call them."""

import asyncio

import numpy
import pytest
import ray
import torch
from kit import stays_pending, wait_until
from ray.util import collective

from runtime import kv


@ray.remote
class Member:
    def join(self, world_size, rank, name):
        assert not collective.is_group_initialized(name)
        collective.init_collective_group(world_size, rank, "gloo", name)
        assert collective.is_group_initialized(name)

    def leave(self, name):
        collective.destroy_collective_group(name)

    def meet(self, name):
        collective.barrier(name)

    async def broadcast(self, buffer, length, src_rank, name):
        await asyncio.to_thread(collective.broadcast, buffer[:length], src_rank, group_name=name)
        return buffer.tolist()


@pytest.fixture(scope="module")
def members():
    return [Member.remote() for _ in range(3)]


def join(members, name):
    for rank, member in enumerate(members):
        ray.get(member.join.remote(len(members), rank, name))


def test_a_barrier_waits_for_all_and_a_broadcast_fills_arrays_in_place(members):
    join(members, "weights")
    early = [member.meet.remote("weights") for member in members[:2]]
    assert all(map(stays_pending, early))
    ray.get([*early, members[2].meet.remote("weights")])

    buffers = [numpy.full(3, 0.0), torch.full([3], 1.0).double(), numpy.full(3, 2.0)]
    for src in (0, 1):
        pairs = zip(members, buffers, strict=True)
        calls = [member.broadcast.remote(buffer, 2, src, "weights") for member, buffer in pairs]
        assert ray.get(calls) == [[src, src, rank] for rank in range(3)]


def test_a_name_is_used_again_with_other_ranks(members):
    for ranked in (members, [members[2], members[0]], members[1:2]):
        join(ranked, "rebuilt")
        calls = [
            member.broadcast.remote(torch.tensor([rank + 7]), 1, 0, "rebuilt")
            for rank, member in enumerate(ranked)
        ]
        assert ray.get(calls) == [[7]] * len(ranked)
        ray.get([member.leave.remote("rebuilt") for member in ranked])


def test_mistakes_are_named(members):
    with pytest.raises(RuntimeError, match="inside an actor"):
        collective.init_collective_group(1, 0)
    with pytest.raises(RuntimeError, match="is not initialized"):
        ray.get(members[0].meet.remote("unknown"))

    ray.get([members[0].join.remote(2, 0, "sizes"), members[1].join.remote(3, 1, "sizes")])
    for call in [member.meet.remote("sizes") for member in members[:2]]:
        with pytest.raises(ValueError, match="differ in world_size"):
            ray.get(call)

    join(members[:2], "shapes")
    calls = [members[n].broadcast.remote(torch.ones(2), n + 1, 0, "shapes") for n in range(2)]
    for call in calls:
        with pytest.raises(RuntimeError, match="same dtype and shape"):
            ray.get(call)


def test_a_member_that_has_died_before_the_meeting_does_not_block_the_name(members):
    doomed = Member.remote()
    ray.get(doomed.join.remote(2, 1, "again"))
    doomed.meet.remote("again")
    wait_until(lambda: kv.get("@ray-collective/again/rank 1"), "the member has announced itself")
    ray.kill(doomed)

    join(members[:2], "again")
    early = members[0].meet.remote("again")
    assert stays_pending(early)
    ray.get([early, members[1].meet.remote("again")])


def test_the_death_of_a_member_ends_the_wait_for_it(members):
    join(members, "mortal")
    ray.get([member.meet.remote("mortal") for member in members])
    waiting = [member.meet.remote("mortal") for member in members[:2]]
    assert all(map(stays_pending, waiting))
    ray.kill(members[2])
    for call in waiting:
        with pytest.raises(RuntimeError, match="collective group 'mortal'"):
            ray.get(call)
