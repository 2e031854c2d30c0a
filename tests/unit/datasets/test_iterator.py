"""Read, commit and acknowledge the slices that a `ShardIterator` gives."""

import asyncio

import pytest

from runtime import LeaseLost, MisuseError, ShardIterator


def list_async(iterator):
    async def collect():
        return [shard async for shard in iterator]

    return asyncio.run(collect())


@pytest.mark.parametrize("collect", [list, list_async])
def test_steps_are_cut_at_the_ends_of_shards_in_each_epoch(eleven, collect):
    shards = ShardIterator(eleven, batch_size=4)
    for epoch in range(2):
        assert shards.epoch == epoch
        slices = collect(shards)
        samples = [shards.read(each) for each in slices]
        assert samples == [[0, 1, 2], [3], [4, 5], [6, 7], [8], [9, 10]]
        assert [each.position for each in slices] == [0, 0, 1, 1, 2, 2]
        assert [each.shard_id for each in slices] == [0, 1, 1, 2, 2, 3]


@pytest.mark.parametrize("step", range(3))
def test_a_new_iterator_begins_behind_the_committed_step_until_a_reset(eleven, step):
    shards = ShardIterator(eleven, batch_size=3)
    for _ in range(3):
        next(shards)
    shards.step_committed(step)
    assert next(ShardIterator(eleven, batch_size=3)).start_sample == 3 * (step + 1)
    shards.reset()
    assert next(shards).start_sample == 0
    assert next(ShardIterator(eleven, batch_size=3)).start_sample == 0


def test_the_slowest_rank_decides_what_is_committed(eleven):
    for rank, step in enumerate([3, 1]):
        shards = ShardIterator(eleven, batch_size=2, rank=rank, world_size=2)
        list(shards)
        shards.step_committed(step)
    assert next(ShardIterator(eleven, batch_size=2)).position == 2


def test_a_loaded_state_sets_a_running_iterator_back(eleven):
    shards = ShardIterator(eleven, batch_size=1)
    next(shards)
    state = shards.state_dict()
    second = next(shards)
    shards.load_state_dict(state)
    assert next(shards) == second


@pytest.mark.parametrize("collect", [list, list_async])
def test_only_the_acknowledged_shards_are_not_given_again(eleven, collect):
    first = ShardIterator(eleven, mode="dynamic")
    second = ShardIterator(eleven, mode="dynamic")
    shards = collect(first)
    assert first.epoch == 1
    first.ack(shards[1])
    first.ack()
    with pytest.raises(LeaseLost, match="holds no lease"):
        first.ack(shards[1])
    first.close()
    assert collect(second) == [shards[0], shards[2]]


def test_what_belongs_to_the_other_mode_or_to_a_later_step_is_refused(eleven):
    for options in ({}, {"mode": "dynamic", "batch_size": 2}):
        with pytest.raises(MisuseError, match="ordered mode needs batch_size="):
            ShardIterator(eleven, **options)
    with pytest.raises(MisuseError, match="has no steps"):
        ShardIterator(eleven, mode="dynamic").step_committed(0)
    shards = ShardIterator(eleven, batch_size=3)
    with pytest.raises(MisuseError, match="is for dynamic mode"):
        shards.ack()
    for step in range(2):
        with pytest.raises(MisuseError, match=f"has not yielded step {step}"):
            shards.step_committed(step)
        next(shards)
