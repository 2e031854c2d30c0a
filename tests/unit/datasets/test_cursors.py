"""Save a position after any sample of any rank, and go on from it."""

from itertools import islice

import pytest

from runtime import MisuseError, ShardedDataset


def make_dataset(rank=0, world=2, size=4, length=11, **options):
    return ShardedDataset(range(length), batch_size=size, rank=rank, world_size=world, **options)


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize(("world", "size"), [(1, 3), (2, 2), (2, 5), (3, 4)])
def test_a_resume_after_any_sample_gives_the_rest_of_the_rank(world, size, drop_last):
    seen = []
    for rank in range(world):
        dataset = make_dataset(rank, world, size, drop_last=drop_last)
        samples, states = zip(*((sample, dataset.state_dict()) for sample in dataset), strict=True)
        seen += samples
        for count, state in enumerate(states, 1):
            resumed = make_dataset(rank, world, size, drop_last=drop_last)
            resumed.load_state_dict(state)
            assert resumed.state_dict() == state
            assert tuple(resumed) == samples[count:]
    assert sorted(seen) == list(range(11 - 11 % size if drop_last else 11))


@pytest.mark.parametrize(
    ("size", "count", "has_filter", "is_for_all"),
    [(4, 2, False, True), (4, 1, False, False), (4, 2, True, False), (3, 2, False, False)],
)
def test_ranks_and_batch_size_can_change_only_between_steps_of_all_ranks(
    size, count, has_filter, is_for_all
):
    dataset = make_dataset(size=size)
    list(islice(dataset.filter(str) if has_filter else dataset, count))
    alone = make_dataset(world=1)
    larger = make_dataset(size=6)
    larger.load_state_dict(dataset.state_dict())
    if is_for_all:
        alone.load_state_dict(dataset.state_dict())
        assert next(iter(alone)) == next(iter(larger)) == 4
        return
    with pytest.raises(MisuseError, match="valid only for rank 0 of 2"):
        alone.load_state_dict(dataset.state_dict())
    with pytest.raises(MisuseError, match=f"the batch size was {size} and is 6 now"):
        list(larger)
    with pytest.raises(MisuseError, match="cannot continue on 3"):
        dataset._progress.regroup(0, 3)


def test_a_batch_below_the_number_of_ranks_and_a_foreign_state_are_refused():
    with pytest.raises(MisuseError, match="at least the number of ranks"):
        list(make_dataset(size=1))
    with pytest.raises(MisuseError, match="did not come from a dataset's state_dict"):
        make_dataset().load_state_dict({})
