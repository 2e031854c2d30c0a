"""Which loops move a loader's position, and where each loop begins."""

import copy
import pickle
import random
from functools import partial
from itertools import chain, islice, repeat
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from runtime import DatasetRegistry, ShardedDataset
from runtime.data import loader
from tests.unit.datasets.ordinary_loops import PROGRAMS, Bar, Kind, evaluate, hold, look, take

ALL = list(range(23))
BATCHES = list(DataLoader(ALL, 4, collate_fn=list))

KNOWN_LIMITS = {
    # After a `break`, `epochs` begins the next epoch, as a `range` does with torch's loader.
    "stretches_under_epochs": ["plain", "shuffled", "ranks", "files"],
    # Each look gets the same batch, as with a `DistributedSampler`.
    "look_at_each_step": ["ranks"],
    # The first loop after a restore reads the rest of the epoch, as with torchdata's loader.
    "resume_with_first_whole_evaluation": ["plain", "shuffled", "ranks", "files"],
}
"""The programs whose authors expect another result, with the kinds of loader for which they do."""


def make_loader(dataset=ALL, **options):
    return loader(dataset, 4, collate_fn=list, **options)


def get_place(batches):
    state = batches.state_dict()
    return state["epoch"], state["position"]


def resume(batches, **options):
    resumed = make_loader(**options)
    resumed.load_state_dict(batches.state_dict())
    return resumed


@pytest.mark.usefixtures("eleven")
@pytest.mark.parametrize("kind", ["plain", "shuffled", "ranks", "files"])
def test_ordinary_loops_give_what_their_authors_expect(kind, tmp_path):
    path = tmp_path / "forty.jsonl"
    path.write_text("".join(f"{number}\n" for number in range(40)))
    DatasetRegistry().register("forty", path, "jsonl", shuffle=True, seed=1)
    dataset, options = {
        "plain": (range(40), {}),
        "shuffled": (range(40), {"shuffle": True}),
        "ranks": (range(80), {"shuffle": True, "rank": 0, "world_size": 2}),
        "files": ("forty", {}),
    }[kind]
    make = partial(loader, dataset, 4, collate_fn=tuple, **options)

    wrong = {}
    for name, run in PROGRAMS.items():
        try:
            run(Kind(make, is_shuffled=kind != "plain"))
        except AssertionError as error:
            wrong[name] = error
    assert set(wrong) == {name for name, kinds in KNOWN_LIMITS.items() if kind in kinds}, wrong


@pytest.mark.parametrize("seed", range(4))
def test_epochs_train_each_sample_once_whatever_else_the_ranks_read(seed, caplog):
    """Each rank makes its own random passes, and the job resumes from random saves."""
    chance = random.Random(seed)
    options = {"shuffle": True, "rank": 1, "world_size": 2}
    ordering = make_loader(range(40), **options)
    expected = [batch for _ in range(3) for batch in ordering]

    def read_beside(batches):
        for _ in range(chance.randrange(3)):
            chance.choice([take, evaluate])(batches, chance.choice([1, 2, None]))

    def train(batches, step):
        """Return the saves of a run from `step` on, each with the step that it counts."""
        saves = []
        _held = hold(batches, chance.randrange(3))
        read_beside(batches)
        for _ in batches.epochs(3):
            read_beside(batches)
            for number, batch in enumerate(batches):
                assert batch == expected[step]
                step += 1
                # In the first step, a pass with gradients is taken for the training if it reaches
                # the epoch's end.
                if number:
                    read_beside(batches)
                else:
                    steps_left = -step % len(batches)
                    take(batches, min(chance.randrange(3), steps_left))
                    evaluate(batches, chance.choice([0, 1, 2, None]))
                if chance.random() < 0.2:
                    saves.append((step, batches.state_dict()))
            read_beside(batches)
            saves.append((step, batches.state_dict()))
        evaluate(batches, chance.choice([1, 2, None]))
        assert (step, get_place(batches)) == (len(expected), (3, 0))
        return saves

    saves = [(0, make_loader(range(40), **options).state_dict())]
    for _ in range(25):
        step, state = chance.choice(saves)
        batches = make_loader(range(40), **options)
        batches.load_state_dict(state)
        saves += train(batches, step)
    assert not caplog.text


def test_reading_epoch_says_what_to_write():
    batches = make_loader()
    for owner in (batches, batches.dataset, ShardedDataset(ALL)):
        with pytest.raises(AttributeError, match=r"for epoch in (loader|dataset)\.epochs\(n\):"):
            _ = owner.epoch


def test_epochs_go_on_where_they_were_left_and_follow_a_restore():
    batches = make_loader()
    for _ in batches.epochs(2):
        take(batches, 1)
        break
    state = batches.state_dict()
    seen = []
    for epoch in batches.epochs(2):
        batches.set_epoch(epoch)
        seen.append((epoch, take(batches)))
        if len(seen) == 2:
            batches.load_state_dict(state)
    assert seen == [(0, BATCHES[1:]), (1, BATCHES)] * 2
    assert list(batches.epochs(3)) == [2]


def test_a_save_after_leaving_epochs_counts_a_loop_that_was_still_open():
    batches = make_loader()
    for _ in batches.epochs(2):
        held = hold(batches, 3)
        break
    del held
    assert get_place(batches) == (0, 12)


@pytest.mark.parametrize("mode", ["ordered", "dynamic"])
def test_a_dataset_counts_its_epochs_too(eleven, mode):
    dataset = ShardedDataset(eleven, mode=mode)
    look(dataset)
    assert [(epoch, take(dataset)) for epoch in dataset.epochs(2)] == [(0, ALL[:11]), (1, ALL[:11])]
    assert dataset.state_dict()["epoch"] == 2


@pytest.mark.parametrize("count", [1, 2, None])
def test_an_evaluation_on_one_rank_leaves_the_ranks_in_one_order(count):
    loaders = [make_loader(shuffle=True, rank=rank, world_size=2) for rank in range(2)]
    for _ in range(3):
        for _ in range(6):
            evaluate(loaders[0], count)
            look(loaders[0])
        assert sorted(chain(*loaders[0], *loaders[1])) == ALL
        evaluate(loaders[0], count)
        assert get_place(loaders[0]) == get_place(loaders[1])


def test_an_evaluation_is_whole_although_the_training_stands_within_an_epoch():
    batches = make_loader()
    take(batches, 2)
    resumed = resume(batches)
    assert evaluate(batches) == BATCHES
    assert take(batches) == BATCHES
    assert [(batch, evaluate(resumed)) for batch in resumed] == [(b, BATCHES) for b in BATCHES[2:]]


def test_saves_follow_a_later_phase_that_reads_without_gradients():
    batches = make_loader()
    take(batches)
    places = []
    for _ in range(3):
        evaluate(batches)
        places.append(get_place(batches))
    # The first of these passes cannot be told from an evaluation.
    assert places == [(1, 0), (3, 0), (4, 0)]


@pytest.mark.parametrize("declares", [False, True])
def test_a_loop_with_saves_takes_over_from_an_iterator_that_is_held(declares):
    expected = take(make_loader(shuffle=True))
    batches = make_loader(shuffle=True)
    for _ in batches.epochs(1) if declares else range(1):
        _held = hold(batches, 2)
        steps = [(batch, get_place(batches)) for batch in batches]
    assert [batch for batch, _ in steps] == expected
    assert [place for _, place in steps[1:]] == [(0, 8), (0, 12), (0, 16), (0, 20), (0, 23)]
    assert get_place(batches) == (1, 0)


def test_loops_in_the_first_step_and_beside_a_held_look_cost_nothing():
    batches = make_loader()
    assert [(batch, list(batches)) for batch in batches] == [(each, BATCHES) for each in BATCHES]
    assert list(zip(batches, batches, strict=False)) == list(zip(BATCHES, BATCHES, strict=True))
    held = hold(batches, 1)
    trained = []
    for batch in batches:
        trained.append(batch)
        if len(trained) == 3:
            assert next(held) == BATCHES[1]
    assert (trained, get_place(batches)) == (BATCHES, (3, 0))


@pytest.mark.parametrize("count", [2, None])
@pytest.mark.parametrize("place", [(0, 0), (1, 8)])
def test_a_save_within_epochs_counts_no_evaluation(place, count):
    epoch, position = place
    batches = make_loader()
    batches.load_state_dict(batches.state_dict() | {"epoch": epoch, "position": position})
    for _ in batches.epochs(epoch + 1):
        evaluate(batches, count)
        assert get_place(batches) == place
        assert take(batches) == BATCHES[position // 4 :]


def test_a_whole_evaluation_before_epochs_is_not_saved():
    batches = make_loader()
    evaluate(batches)
    assert get_place(batches) == (0, 0)
    take(batches, 2)
    resumed = resume(batches)
    evaluate(resumed)
    assert get_place(resumed) == (0, 8)


def test_each_save_counts_the_pieces_that_are_read_without_gradients():
    batches = make_loader()
    for start in (0, 2):
        assert evaluate(batches, 2) == BATCHES[start : start + 2]
        batches = resume(batches)


def test_a_sampler_goes_on_as_a_resume_does_after_a_saved_batch_of_a_cycled_loader():
    batches = make_loader()
    batches.sampler.set_epoch(0)
    _held = hold(chain(batches, batches), len(BATCHES) + 1)
    for each in (resume(batches), batches):
        each.sampler.set_epoch(1)
        assert take(each) == BATCHES[1:]


def test_the_length_of_epochs_counts_those_that_are_left():
    batches = make_loader()
    assert len(batches.epochs(3)) == 3
    take(batches)
    assert [len(resume(batches).epochs(count)) for count in (0, 1, 3)] == [0, 0, 2]


def test_a_short_pass_and_a_save_before_or_within_epochs_cost_the_training_nothing():
    batches = make_loader()
    take(batches, 2)
    batches.state_dict()
    for _ in batches.epochs(2):
        take(batches, 2)
        batches.state_dict()
        assert take(batches) == BATCHES


@pytest.mark.parametrize(
    ("count", "places"), [(2, [(1, 8), (2, 8), (3, 8)]), (None, [(2, 0), (3, 0), (4, 0)])]
)
def test_the_plain_rules_hold_after_epochs(count, places):
    batches = make_loader()
    for _ in batches.epochs(1):
        take(batches)
    for place in places:
        take(batches, count)
        assert get_place(batches) == place


def test_a_break_ends_the_declaration_although_a_progress_bar_holds_the_epochs():
    batches = make_loader()
    bar = Bar(batches.epochs(5), disable=True)
    for _ in bar:
        take(batches)
        break
    take(batches)
    take(batches)
    assert get_place(batches) == (3, 0)


def test_an_iterator_of_epochs_that_is_freed_leaves_a_later_declaration_alone():
    batches = make_loader()
    earlier = iter(batches.epochs(3))
    next(earlier)
    for epoch in batches.epochs(2):
        earlier = None
        take(batches)
        assert {get_place(batches)[0] for _ in batches} == {epoch}


def test_a_program_may_keep_an_epoch_of_its_own_on_a_loader_or_a_dataset():
    for owner in (make_loader(), ShardedDataset(ALL)):
        owner.epoch = 3
        assert (owner.epoch, get_place(owner)) == (3, (0, 0))
        with pytest.raises(AttributeError, match="object has no attribute 'missing'"):
            _ = owner.missing


def test_set_epoch_gives_a_validation_one_order_after_a_pass_on_one_rank():
    loaders = [make_loader(shuffle=True, rank=rank, world_size=2) for rank in range(2)]
    evaluate(loaders[0])
    for batches in loaders:
        batches.set_epoch(0)
    assert sorted(chain(*evaluate(loaders[0]), *evaluate(loaders[1]))) == ALL


def test_a_look_is_not_saved():
    batches = make_loader()
    look(batches)
    assert get_place(batches) == (0, 0)


@pytest.mark.parametrize("saves", [False, True])
def test_set_epoch_begins_anew_after_a_break_unless_that_was_saved(saves):
    batches = make_loader()
    batches.set_epoch(0)
    take(batches, 2)
    if saves:
        batches.state_dict()
    batches.set_epoch(0)
    assert take(batches) == BATCHES[2 * saves :]


def test_a_samplers_set_epoch_begins_a_whole_epoch_after_a_break():
    batches = make_loader()
    for epoch in (0, 1, 0):
        batches.sampler.set_epoch(epoch)
        assert take(batches, 2) == BATCHES[:2]


def test_a_copy_goes_on_where_the_training_stands():
    batches = make_loader()
    for _ in batches.epochs(1):
        _held = hold(batches, 2)
        copied = copy.deepcopy(batches)
    assert [take(copied) for _ in copied.epochs(2)] == [BATCHES[2:], BATCHES]


def test_loaders_that_version_0_35_has_pickled_go_on_with_the_same_batches():
    # Each entry has the pickle of a loader, and the next two loops that version 0.35 gave.
    stored = Path(__file__).with_name("released") / "loaders-0.35.pickle"
    for moment, (pickled, loops) in pickle.loads(stored.read_bytes()).items():
        batches = pickle.loads(pickled)
        assert [take(batches), take(batches)] == loops, moment
        batches = pickle.loads(pickle.dumps(pickle.loads(pickled)))
        assert take((take(batches) for _ in batches.epochs(9)), 2) == loops, moment


def test_a_loader_that_version_0_36_has_pickled_after_two_steps_goes_on():
    stored = Path(__file__).with_name("released") / "loader-0.36.pickle"
    assert take(pickle.loads(stored.read_bytes())) == BATCHES[2:]


def test_after_a_break_and_a_save_only_a_resume_goes_on_in_the_epoch():
    batches = make_loader()
    take(batches, 2)
    assert take(resume(batches)) == BATCHES[2:]
    assert take(batches) == BATCHES


@pytest.mark.parametrize("saved_step", range(12))
def test_zipped_loaders_keep_their_epochs_through_saves_and_a_resume(saved_step):
    def train(states=()):
        loaders = [make_loader(range(length), shuffle=True) for length in (16, 16)]
        for batches, state in zip(loaders, states, strict=False):
            batches.load_state_dict(state)
        return [
            (epoch, step, [batches.state_dict() for batches in loaders])
            for epoch in loaders[0].epochs(3)
            for step in zip(*loaders, strict=False)
        ]

    whole = train()
    assert len(whole) == 12
    assert train(whole[saved_step][2]) == whole[saved_step + 1 :]


def test_a_save_does_not_shorten_the_next_epoch_of_a_longer_zipped_loader():
    shorter, longer = make_loader(range(16)), make_loader()
    for _ in shorter.epochs(3):
        assert len(list(zip(shorter, longer, strict=False))) == 4
        longer.state_dict()


def test_an_evaluation_and_a_save_in_the_first_step_do_not_spoil_later_saves():
    batches = make_loader()
    places = []
    for _ in batches.epochs(1):
        for step, _ in enumerate(batches):
            if step == 0:
                take(batches)
            places.append(get_place(batches))
    assert places[1:4] == [(0, 8), (0, 12), (0, 16)]


@pytest.mark.parametrize("count", [3, None])
@pytest.mark.parametrize("owner", [lambda batches: batches, lambda batches: batches.sampler])
def test_set_epoch_undoes_an_undeclared_loop(count, owner):
    batches = make_loader()
    list(islice(batches, count))
    owner(batches).set_epoch(0)
    assert list(batches) == BATCHES
    assert batches.state_dict()["epoch"] == 1


def test_a_save_after_one_batch_counts_a_declared_step_but_no_look():
    batches = make_loader()
    batches.set_epoch(0)
    list(batches)
    next(iter(batches))
    assert batches.state_dict()["position"] == 0
    batches.set_epoch(1)
    next(iter(batches))
    assert batches.state_dict()["position"] == 4


@pytest.mark.parametrize("count", [1, 2])
def test_each_evaluation_of_a_shuffled_loader_has_other_batches(count):
    batches = make_loader(shuffle=True)
    estimates = [evaluate(batches, count) for _ in range(6)]
    trained = []
    for batch in batches:
        trained.append(batch)
        estimates += [evaluate(batches, count) for _ in range(6)]
    assert trained == list(make_loader(shuffle=True))
    assert len({tuple(estimate[0]) for estimate in estimates}) == len(estimates)


def test_ranks_divide_an_evaluation_although_one_of_them_has_taken_a_look():
    loaders = [make_loader(shuffle=True, rank=rank, world_size=2) for rank in range(2)]
    for step, _ in enumerate(zip(*loaders, strict=True)):
        if step:
            next(iter(loaders[0]))
        assert sorted(chain(*evaluate(loaders[0]), *evaluate(loaders[1]))) == ALL


@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("saves", [False, True])
def test_an_evaluation_may_share_the_endless_iterator_of_the_training(shuffle, saves):
    ordering = make_loader(shuffle=shuffle)
    expected = [batch for _ in range(9) for batch in ordering]
    batches = make_loader(shuffle=shuffle)
    endless = chain.from_iterable(repeat(batches))
    seen = []
    for _ in range(10):
        seen += evaluate(endless, 3)
        if saves:
            batches.state_dict()
        seen += islice(endless, 2)
    assert seen == expected[:50]
    state = batches.state_dict()
    assert (state["epoch"], state["position"]) == (8, 8)


def test_a_held_evaluation_takes_no_batches_from_the_epoch_that_is_set():
    batches = make_loader()
    sanity_check = iter(batches)
    evaluate(sanity_check, 2)
    batches.sampler.set_epoch(0)
    assert list(batches) == BATCHES


def test_a_second_training_that_holds_its_iterators_has_no_empty_epoch():
    batches = make_loader()
    for epoch in (0, 1, 2, 0, 1, 2):
        batches.sampler.set_epoch(epoch)
        held = iter(batches)
        assert list(islice(held, len(BATCHES))) == BATCHES


@pytest.mark.parametrize("has_gradients", [False, True])
def test_a_loop_may_set_its_own_epoch_at_each_step(has_gradients):
    batches = make_loader()
    seen = []
    with torch.set_grad_enabled(has_gradients):
        for batch in islice(batches, 20):
            batches.set_epoch(0)
            seen.append(batch)
    assert seen == BATCHES


def test_loops_over_a_sharded_dataset_leave_its_loader_alone():
    dataset = ShardedDataset(ALL)
    assert list(dataset) == ALL
    batches = make_loader(dataset)
    assert list(dataset) == list(batches.dataset) == ALL
    assert batches.state_dict()["epoch"] == 0
    assert list(batches) == BATCHES


def test_the_dataset_of_a_loader_has_all_samples_and_can_get_a_second_loader(eleven):
    for dataset in (eleven, range(11)):
        batches = make_loader(dataset, rank=1, world_size=2)
        assert list(batches.dataset) == list(chain(*make_loader(batches.dataset))) == ALL[:11]
        assert batches.state_dict()["epoch"] == 0


def test_a_stop_iteration_of_a_dataset_does_not_end_the_epoch():
    with pytest.raises(RuntimeError, match="StopIteration"):
        list(make_loader(ShardedDataset(ALL).map(lambda _: next(iter([])))))


def test_the_seeds_of_workers_differ_by_rank_epoch_and_position():
    def find_seed(rank, epoch, position):
        batches = make_loader(rank=rank, world_size=2)
        batches.load_state_dict(batches.state_dict() | {"epoch": epoch, "position": position})
        next(iter(batches))
        return batches._worker_seeds.initial_seed()

    places = [(0, 0, 0), (1, 0, 0), (0, 1, 0), (0, 0, 8)]
    assert len({find_seed(*place) for place in places * 2}) == len(places)
