"""Blends that resume with other weights, or with more datasets."""

import json
from itertools import chain, islice

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime import MisuseError, ShardedDataset
from runtime.data import blend, loader
from runtime.datasets.source import SavedPlace

SIZES = {"a": 31, "b": 20, "c": 9, "d": 14}
DATASETS = [[f"{letter}{number}" for number in range(size)] for letter, size in SIZES.items()]

WEIGHTS = st.lists(st.integers(0, 7), min_size=1, max_size=4).filter(any)
MIXES = st.lists(WEIGHTS, min_size=2, max_size=5).map(lambda mixes: sorted(mixes, key=len))
EPOCH_SIZES = st.sampled_from(["first_exhausted", "all_exhausted", 25])


def make_blend(weights, allow_changes=True, **options):
    return blend(DATASETS[: len(weights)], weights, allow_changes=allow_changes, **options)


def make_loader(blended, state=None, **options):
    batches = loader(blended, global_batch_size=4, collate_fn=list, **options)
    if state is not None:
        batches.load_state_dict(json.loads(json.dumps(state)))
    return batches


def take(batches, count=None):
    return list(chain(*islice(batches, count)))


def select(samples, letter):
    return [sample for sample in samples if sample[0] == letter]


@settings(max_examples=10)
@given(MIXES, EPOCH_SIZES, st.randoms())
def test_each_dataset_goes_on_where_it_stood_on_any_ranks(mixes, epoch_size, chance):
    state = None
    seen = []
    for weights in mixes:
        blended = make_blend(weights, state is not None, epoch_size=epoch_size, shuffle=True)
        world = chance.randint(1, 3)
        loaders = [make_loader(blended, state, rank=r, world_size=world) for r in range(world)]
        steps = chance.randint(0, 12)
        loops = [chain(one, one, one) for one in loaders]
        by_rank = [list(islice(loop, steps)) for loop in loops]
        samples = [sample for step in zip(*by_rank, strict=True) for sample in chain(*step)]
        for letter, weight in zip(SIZES, weights, strict=False):
            assert abs(len(select(samples, letter)) - len(samples) * weight / sum(weights)) < 4
        seen += samples
        state = loaders[-1].state_dict()

    for number, letter in enumerate(SIZES):
        own = select(seen, letter)
        alone = ShardedDataset(DATASETS[number], shuffle=True, seed=number)
        assert own == list(islice(chain(*[alone] * len(own)), len(own)))


@settings(max_examples=40)
@given(MIXES, EPOCH_SIZES, st.randoms())
def test_owed_prompts_stay_the_same_through_changes(mixes, epoch_size, chance):
    def read(source, positions):
        places = [divmod(position, len(source)) for position in positions]
        return [source.read(epoch, [position]) for epoch, position in places]

    source = make_blend(mixes[0], allow_changes=False, epoch_size=epoch_size)
    place = SavedPlace(0, 0)
    for weights in mixes[1:]:
        begin = place.epoch * len(source) + place.position
        end = begin + chance.randint(0, 30)
        owed = [one for one in (*place.owed, *range(begin, end)) if chance.random() < 0.5]
        prompts = read(source, owed)
        saved_place = SavedPlace(*divmod(end, len(source)), owed)
        changed = make_blend(weights, epoch_size=epoch_size)
        source, place = changed.resume(source.describe(), saved_place)
        assert read(source, place.owed) == prompts


@pytest.mark.parametrize(
    ("epoch_size", "counts"),
    [("first_exhausted", [24, 20]), ("all_exhausted", [31, 26]), (30, [17, 13])],
)
def test_what_was_read_counts_towards_the_epoch(epoch_size, counts):
    state = None
    seen = []
    for weights, steps in [([3, 1], 3), ([1, 3], 1), ([1, 1], None)]:
        batches = make_loader(make_blend(weights, epoch_size=epoch_size), state)
        batches.set_epoch(0)
        seen += take(batches, steps)
        state = batches.state_dict()
    assert [len(select(seen, letter)) for letter in "ab"] == pytest.approx(counts, abs=1)
    assert epoch_size != "first_exhausted" or len(set(seen)) == len(seen)
    assert batches.state_dict()["epoch"] == 1


@pytest.fixture
def state():
    """Return the position after a0 to a8, and b0 to b2."""
    batches = make_loader(make_blend([3, 1], allow_changes=False))
    take(batches, 3)
    return batches.state_dict()


def test_a_later_resume_has_the_same_order_and_needs_no_option(state):
    changed = make_loader(make_blend([1, 2, 1]), state)
    batches = iter(changed)
    take(batches, 2)
    assert changed.state_dict().keys() == state.keys()  # `dcp.load` needs that
    resumed = make_loader(make_blend([1, 2, 1], allow_changes=False), changed.state_dict())
    assert take(resumed) == take(batches)


def test_a_load_changes_only_its_own_loader_and_a_reset_undoes_it(state):
    blended = make_blend([1, 1])
    batches = make_loader(blended)
    whole_epoch = take(batches)
    batches.load_state_dict(state)
    assert take(batches, 1) == ["a9", "b3", "a10", "b4"]
    assert take(make_loader(blended)) == whole_epoch
    batches.dataset.reset()
    assert take(batches) == whole_epoch


def test_a_library_that_skips_the_trained_steps_loses_no_sample(state):
    assert take(make_loader(make_blend([0, 0, 1]), state).skip(3)) == DATASETS[2]


def test_a_rest_that_is_too_small_for_the_ranks_goes_to_the_next_epoch(state):
    batches = make_loader(make_blend([1, 0], epoch_size=13), state, rank=0, world_size=2)
    assert take(chain(batches, batches), 1) == ["a9", "a10"]


def test_a_nested_blend_goes_on_but_cannot_change():
    def nest(inner_weights, weights):
        return blend([make_blend(inner_weights), DATASETS[2]], weights, allow_changes=True)

    first = make_loader(nest([1, 1], [1, 1]))
    take(first, 2)
    assert take(make_loader(nest([1, 1], [1, 0]), first.state_dict()), 1)[:2] == ["a2", "b2"]
    with pytest.raises(MisuseError, match=r"in source 0.*the outermost blend"):
        make_loader(nest([2, 1], [1, 1]), first.state_dict())


@pytest.mark.parametrize("datasets", [DATASETS[:1], DATASETS[1::-1], [DATASETS[0], *DATASETS[2:]]])
def test_the_earlier_datasets_must_stay(state, datasets):
    with pytest.raises(MisuseError, match="Keep its earlier datasets"):
        make_loader(blend(datasets, [1] * len(datasets), allow_changes=True), state)


@pytest.mark.parametrize("weights", [[1, 1], [1, 0], [3, 1, 1]])
def test_the_refusal_names_the_option(state, weights):
    with pytest.raises(MisuseError, match="allow_changes=True"):
        make_loader(make_blend(weights, allow_changes=False), state)


def test_a_change_within_a_step_is_refused():
    options = {"batch_size": 8, "rank": 0, "world_size": 2}
    dataset = ShardedDataset(make_blend([3, 1]), **options)
    next(iter(dataset))
    ShardedDataset(make_blend([3, 1]), **options).load_state_dict(dataset.state_dict())
    with pytest.raises(MisuseError, match="cannot change at this position"):
        ShardedDataset(make_blend([1, 1]), **options).load_state_dict(dataset.state_dict())


def test_a_later_format_is_refused(state):
    with pytest.raises(MisuseError, match="has format 3"):
        make_loader(make_blend([3, 1]), state | {"sources": '{"format": 3}'})
