"""Blends of files and of map-style datasets, through the loaders of several ranks."""

import json
import pickle
from itertools import chain, islice

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime import DatasetRegistry, MisuseError, ShardedDataset, ShardManager
from runtime.data import blend, loader


def make(letter, size):
    return [f"{letter}{number}" for number in range(size)]


def register(folder, name, size, **options):
    path = folder / f"{name}.txt"
    path.write_text("\n".join(make(name, size)))
    DatasetRegistry().register(name, path, "text", shard_size=4, **options)
    return name


def read_epochs(blended, count):
    dataset = ShardedDataset(blended)
    return [list(dataset) for _ in range(count)]


@settings(max_examples=40)
@given(
    st.lists(st.tuples(st.integers(1, 20), st.integers(1, 9)), min_size=1, max_size=4),
    st.sampled_from(["first_exhausted", "all_exhausted", 1, 17]),
)
def test_no_sample_repeats_before_its_source_is_through(members, epoch_size):
    sizes, weights = zip(*members, strict=True)
    datasets = [make(letter, size) for letter, size in zip("abcd", sizes, strict=False)]
    blended = blend(datasets, weights, epoch_size=epoch_size)
    stream = list(chain(*read_epochs(blended, 3)))
    assert len(stream) == 3 * len(blended)
    for dataset, weight in zip(datasets, weights, strict=True):
        own = [sample for sample in stream if sample in dataset]
        assert own == (dataset * len(own))[: len(own)]
        assert abs(len(own) - len(stream) * weight / sum(weights)) < 2


def test_each_pass_through_a_shuffled_source_is_whole_and_has_another_order(tmp_path):
    files = register(tmp_path, "f", 11, shuffle=True)
    blended = blend([files, make("a", 11), make("b", 11)], [2, 1, 1], shuffle=True, epoch_size=30)
    stream = list(chain(*read_epochs(blended, 3)))
    passes = set()
    for letter in "fab":
        own = [int(sample[1:]) for sample in stream if sample[0] == letter]
        assert sorted(own[:11]) == sorted(own[11:22]) == list(range(11))
        passes |= {tuple(own[:11]), tuple(own[11:22])}
    assert len(passes) == 6


def test_the_size_of_an_epoch_is_told(capsys):
    datasets = [make("a", 70), make("b", 10)]
    assert len(blend(datasets, [1, 1], epoch_size="all_exhausted")) == 139
    assert "139 samples: 70 of the 70 in 'list', 6.90 times the 10" in capsys.readouterr().err
    assert len(blend(datasets, [1, 1])) == 21  # The next would be the eleventh of "b".
    assert len(blend(datasets, np.array([7, 1]))) == 80
    assert read_epochs(blend(datasets, [0, 1]), 1) == [datasets[1]]


@settings(max_examples=10)
@given(st.integers(0, 9), st.integers(1, 4), st.integers(1, 4))
def test_a_resume_on_other_ranks_goes_on_in_the_same_order(tmp_path, steps, before, after):
    files = register(tmp_path, "f", 9, shuffle=True)

    def make_blend():
        return blend([files, make("a", 25)], [0.3, 0.7], shuffle=True, epoch_size=32)

    def make_loaders(world):
        options = {"global_batch_size": 8, "collate_fn": list, "world_size": world}
        return [loader(make_blend(), rank=rank, **options) for rank in range(world)]

    def take(loaders, count):
        """Return the samples of so many steps, and the position in the last step."""
        loops = [chain(one, one, one, one) for one in loaders]
        steps = islice(zip(*loops, strict=True), count)
        samples = [sample for step in steps for batch in step for sample in batch]
        return samples, loaders[-1].state_dict()

    seen, state = take(make_loaders(before), steps)
    second = make_loaders(after)
    for one in second:
        one.load_state_dict(json.loads(json.dumps(state)))
    rest, _ = take(second, 12 - steps)
    assert seen + rest == list(chain(*read_epochs(make_blend(), 3)))


def test_a_resume_reads_nothing_that_was_consumed():
    asked = []

    class Huge:
        def __len__(self):
            return 10**12

        def __getitem__(self, number):
            asked.append(number)
            return number

    batches = loader(blend([Huge(), Huge()], [3, 1]), 4, collate_fn=sorted)
    batches.load_state_dict(batches.state_dict() | {"position": 4 * 10**9})
    assert next(iter(batches)) == [10**9, 3 * 10**9, 3 * 10**9 + 1, 3 * 10**9 + 2] == sorted(asked)


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"weights": [6, 4]}, r"weights \[0.7, 0.3\] \(now \[0.6, 0.4\]\)"),
        ({"datasets": [range(20), range(11)]}, r"samples 10 \(now 11\) in source 1"),
        ({"datasets": [range(10), range(20)]}, "in source 0"),
        ({"datasets": [range(20), range(1, 11)]}, "with content .* in source 1"),
        ({"datasets": [range(20)], "weights": [1]}, r"2 sources \(now 1\)"),
        ({"seed": 5}, r"seed 0 \(now 5\) in source 0"),
        ({"epoch_size": 13}, r"samples 12 \(now 13\)"),
    ],
)
def test_a_position_in_another_blend_is_refused(change, words):
    given = {"datasets": [range(20), range(10)], "weights": [0.7, 0.3], "epoch_size": 12}
    state = loader(blend(**given, shuffle=True)).state_dict()
    loader(blend(**given | {"weights": [70, 30]}, shuffle=True)).load_state_dict(state)
    with pytest.raises(MisuseError, match=words):
        loader(blend(**given | change, shuffle=True)).load_state_dict(state)


def test_a_blend_and_a_single_dataset_do_not_share_a_position():
    single = loader(range(20))
    blended = loader(blend([range(10), range(10)], [1, 1]))
    with pytest.raises(MisuseError, match="a single dataset"):
        blended.load_state_dict(single.state_dict())
    with pytest.raises(MisuseError, match="was saved with"):
        single.load_state_dict(blended.state_dict())


def test_members_may_be_mapped_or_be_blends_and_go_to_workers_by_pickle(tmp_path):
    shouted = ShardedDataset(register(tmp_path, "f", 4)).map(str.upper)
    inner = blend([make("a", 2), make("b", 2)], [1, 1])
    blended = pickle.loads(pickle.dumps(blend([shouted, inner], [1, 1])))
    assert read_epochs(blended, 1) == [["F0", "a0", "F1", "b0", "F2", "a1", "F3", "b1"]]


@pytest.mark.parametrize(
    "weights", [[1], [1, -1], [0, 0], [1, float("nan")], "73", 1, {0: 1, 1: 2}]
)
def test_bad_weights_are_refused(weights):
    with pytest.raises(MisuseError, match="a number for each of the 2 datasets"):
        blend([range(3), range(3)], weights)


def test_what_a_blend_cannot_do_is_refused(tmp_path):
    files = register(tmp_path, "f", 4)
    with pytest.raises(MisuseError, match="cannot shuffle 'f'"):
        blend([files], [1], shuffle=True)
    with pytest.raises(MisuseError, match="without shuffle=True"):
        blend([range(3)], [1], seed=1)
    with pytest.raises(MisuseError, match=r"has \.filter\(\)"):
        blend([ShardedDataset(files).filter(bool)], [1])
    with pytest.raises(MisuseError, match="takes a list of datasets"):
        blend({files: 1}, [1])
    with pytest.raises(MisuseError, match="'all_exhausted' and a number"):
        blend([files], [1], epoch_size="all")


def test_a_mapped_source_is_compared_with_the_saved_one_like_any_other():
    def make_loader(size):
        return loader(blend([ShardedDataset(range(size)).map(str)], [1], epoch_size=4))

    state = make_loader(10).state_dict()
    make_loader(10).load_state_dict(state)
    with pytest.raises(MisuseError, match=r"samples 10 \(now 11\) in source 0"):
        make_loader(11).load_state_dict(state)


def test_options_without_effect_are_named(tmp_path, caplog):
    plain = register(tmp_path, "plain", 8)
    shuffled = register(tmp_path, "shuffled", 8, shuffle=True)
    blend([ShardedDataset(plain), ShardedDataset(shuffled, mix=64)], [1, 1])
    ShardManager(plain, 2, seed=7)
    assert caplog.messages == []

    for options in ({"drop_last": True}, {"rank": 0, "world_size": 2}):
        with pytest.raises(MisuseError, match="'plain' would have no effect within a blend"):
            blend([ShardedDataset(plain, **options)], [1])
