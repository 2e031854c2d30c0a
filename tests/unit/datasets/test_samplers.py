"""A loader with the program's own sampler or batch sampler."""

import itertools
import random
import threading
from itertools import chain, islice

import numpy as np
import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    WeightedRandomSampler,
)

from runtime import MisuseError
from runtime.calls.identity import RankIdentity
from runtime.data import loader
from runtime.datasets.samplers import source

ALL = list(range(24))


class ByEpoch:
    """Shuffles by the epoch, and notes the epochs that it and its copies are read for."""

    def __init__(self):
        self.read_epochs = []
        self.note = self.read_epochs.append

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        self.note(self.epoch)
        return iter(np.random.default_rng(self.epoch).permutation(ALL))


class InPlace:
    """Shuffles its own list with the global generator, so each order depends on the last."""

    def __init__(self, attribute=None):
        self.numbers = list(ALL)
        self.attribute = attribute

    def __iter__(self):
        random.shuffle(self.numbers)
        return iter(self.numbers)


class Drawing:
    def __init__(self, generator):
        self.rng = generator

    def __iter__(self):
        return iter(self.rng.permutation(ALL))


def draw_from_outside():
    generator = np.random.default_rng(1)
    return type("Outside", (), {"__iter__": lambda _: iter(generator.permutation(ALL))})()


def make_weighted():
    return WeightedRandomSampler([1.0] * 20 + [9.0] * 4, 36, generator=torch.Generator())


SAMPLERS = {
    "global generator": lambda: RandomSampler(ALL),
    "own generator": make_weighted,
    "by epoch": ByEpoch,
    "in place": InPlace,
    "cannot be copied": lambda: InPlace(threading.Lock()),
    "generator outside": draw_from_outside,
}


def make_loader(sampler, size=4, **options):
    return loader(ALL, size, sampler=sampler, collate_fn=list, **options)


def train(batches, state=None, epochs=4):
    """Return each step's batch with the state after it. None stands for an epoch's end."""
    if state is not None:
        batches.load_state_dict(state)
    steps = []
    for _ in batches.epochs(epochs):
        steps += [(batch, batches.state_dict()) for batch in batches]
        steps.append((None, batches.state_dict()))
    return steps


def list_batches(steps):
    return [batch for batch, _ in steps if batch is not None]


@pytest.mark.parametrize("make", SAMPLERS.values(), ids=SAMPLERS)
def test_a_resume_from_any_step_gives_the_remaining_batches(make):
    whole = train(make_loader(make(), 12))
    assert len({tuple(batch) for batch in list_batches(whole)}) == len(list_batches(whole))
    for step, (_, state) in enumerate(whole, 1):
        resumed = train(make_loader(make(), 12), state)
        assert list_batches(resumed) == list_batches(whole[step:]), step
        # The states of the resumed run serve a second resume.
        for later, (_, state) in list(enumerate(resumed, 1))[:2]:
            again = train(make_loader(make(), 12), state)
            assert list_batches(again) == list_batches(resumed[later:]), (step, later)


def test_a_sampler_with_its_own_generator_gives_the_batches_of_torchs_loader():
    theirs = DataLoader(ALL, 4, sampler=make_weighted(), collate_fn=list)
    ours = make_loader(make_weighted())
    assert [list(ours), list(ours)] == [list(theirs), list(theirs)]
    assert (len(ours), len(ours.dataset)) == (9, 24)


class CountingOn(ByEpoch):
    def __iter__(self):
        self.set_epoch(self.epoch + 1)
        return super().__iter__()


def read_with_one_loader(make, sampler):
    batches = make(sampler)
    for epoch in (5, 6, 6, 0, 0):
        sampler.set_epoch(epoch)
        yield list(batches)


def read_with_new_loaders(make, sampler):
    for epoch in (3, 4, 0):
        sampler.set_epoch(epoch)
        yield list(make(sampler))


def read_after_a_preview(make, sampler):
    sampler.set_epoch(0)
    batches = make(sampler)
    next(iter(batches))
    sampler.set_epoch(5)
    yield list(batches)


def read_after_one_call(make, sampler):
    batches = make(sampler)
    sampler.set_epoch(5)
    return [list(batches) for _ in range(3)]


@pytest.mark.parametrize("kind", [lambda: DistributedSampler(ALL, 1, 0), CountingOn])
@pytest.mark.parametrize("is_inner", [False, True])
@pytest.mark.parametrize(
    "read", [read_with_one_loader, read_with_new_loaders, read_after_a_preview, read_after_one_call]
)
def test_the_programs_own_set_epoch_counts_as_in_torch(kind, is_inner, read):
    def read_with(make_any):
        def make(sampler):
            if is_inner:
                return make_any(ALL, batch_sampler=BatchSampler(sampler, 4, False), collate_fn=list)
            return make_any(ALL, 4, sampler=sampler, collate_fn=list)

        return list(read(make, kind()))

    assert read_with(loader) == read_with(DataLoader)


@pytest.mark.parametrize("can_be_copied", [True, False])
def test_a_program_that_sets_the_samplers_epoch_resumes_from_any_step(can_be_copied):
    def run(state=None):
        sampler = ByEpoch()
        sampler.lock = None if can_be_copied else threading.Lock()
        batches = make_loader(sampler, 12)
        if state is not None:
            batches.load_state_dict(state)
        steps = []
        for epoch in batches.epochs(3):
            sampler.set_epoch(10 * epoch + 5)
            steps += [(batch, batches.state_dict()) for batch in batches]
            steps.append((None, batches.state_dict()))
        return steps

    whole = run()
    for step, (_, state) in enumerate(whole, 1):
        assert list_batches(run(state)) == list_batches(whole[step:]), step


def test_the_loader_counts_on_from_the_epoch_that_a_sampler_comes_with():
    sampler = ByEpoch()
    sampler.set_epoch(5)
    train(make_loader(sampler), epochs=3)
    assert sampler.read_epochs == [5, 6, 7]


@pytest.mark.parametrize("step", [14, 20])
def test_a_resume_reads_no_earlier_epoch_if_the_digest_fits(step):
    _, state = train(make_loader(ByEpoch()))[step]
    sampler = ByEpoch()
    train(make_loader(sampler), state)
    assert sampler.read_epochs == [2, 3]


def test_the_program_may_restore_the_samplers_generator_too():
    sampler = Drawing(np.random.default_rng(1))
    batches = make_loader(sampler)
    whole = [
        (batch, batches.state_dict(), sampler.rng.bit_generator.state)
        for _ in batches.epochs(3)
        for batch in batches
    ]
    sampler = Drawing(np.random.default_rng(1))
    resumed = make_loader(sampler)
    _, state, sampler.rng.bit_generator.state = whole[7]
    assert list_batches(train(resumed, state, 3)) == [batch for batch, *_ in whole[8:]]


@pytest.mark.parametrize("world", [1, 3])
def test_other_ranks_train_the_rest_of_a_divided_order(world):
    def make(rank, world):
        return make_loader(RandomSampler(ALL), 2, divide=True, rank=rank, world_size=world)

    before = [train(make(rank, 2), epochs=1)[:3] for rank in range(2)]
    after = [train(make(rank, world), before[0][-1][1], 1) for rank in range(world)]
    assert sorted(chain(*list_batches(chain(*before, *after)))) == ALL


@pytest.mark.parametrize(("world", "steps"), [(1, 4), (2, 2), (3, 1), (5, 0)])
def test_steps_done_lets_a_resumed_count_end_with_the_epochs_last_step(world, steps):
    _, state = train(make_loader(ALL, 2))[3]
    batches = make_loader(ALL, 2, divide=True, rank=0, world_size=world)
    batches.load_state_dict(state)
    starts = []
    for _ in batches.epochs(2):
        starts.append(batches.steps_done)
        assert starts[-1] + len(list(batches)) == len(batches)
    assert starts == [steps, 0]


def test_batches_stay_whole_and_the_first_ones_fill_the_last_step():
    def read(rank, **options):
        options |= {"divide": True, "rank": rank, "world_size": 2, "collate_fn": list}
        return list(loader(ALL, batch_sampler=[[0], [1, 2], [3, 4, 5]], **options))

    assert [read(0), read(1)] == [[[0], [3, 4, 5]], [[1, 2], [0]]]
    assert [read(0, drop_last=True), read(1, drop_last=True)] == [[[0]], [[1, 2]]]


def test_a_sampler_may_give_keys_that_are_no_integers():
    class Scaled(list):
        def __getitem__(self, key):
            return key

    keys = [(0, 224), (1, 224), (2, 96)]
    batches = loader(Scaled(ALL), batch_sampler=BatchSampler(keys, 2, False), collate_fn=list)
    assert list(batches) == [keys[:2], keys[2:]]


@pytest.mark.parametrize("options", [{"sampler": RandomSampler(ALL)}, {"shuffle": True}])
def test_the_order_follows_the_loaders_seed_and_not_torchs(options):
    def read(seed, torch_seed):
        torch.manual_seed(torch_seed)
        return list(loader(ALL, 4, seed=seed, collate_fn=list, **options))

    assert read(1, 1) == read(1, 2) != read(2, 1)


def test_reading_leaves_the_global_generators_alone():
    torch.manual_seed(1)
    list(make_loader(RandomSampler(ALL)))
    assert torch.rand(1) == torch.rand(1, generator=torch.Generator().manual_seed(1))


def test_another_order_is_refused_until_the_program_skips_the_epoch():
    _, state = train(make_loader(Drawing(np.random.default_rng(1))))[8]
    batches = make_loader(Drawing(np.random.default_rng(2)))
    batches.load_state_dict(state)
    for _ in range(2):
        with pytest.raises(MisuseError, match=r"another order for epoch 1 .*set_epoch\(2\)"):
            next(iter(batches))
    batches.set_epoch(2)
    assert sorted(chain(*batches)) == ALL


@pytest.mark.parametrize(("divide", "world", "share"), [(False, 1, 1), (False, 2, 1), (True, 2, 2)])
def test_divide_holds_without_a_sampler_too(divide, world, share):
    def read(world, **options):
        return list(make_loader(None, shuffle=True, rank=0, world_size=world, **options))

    assert read(world, divide=divide) == read(share)


def test_several_ranks_must_say_who_divides():
    with pytest.raises(MisuseError, match=r"divide=True.*divide=False"):
        list(make_loader(ALL, rank=0, world_size=2))


@pytest.fixture
def make_divided(monkeypatch):
    def make(rank, world):
        monkeypatch.setattr(source, "identify_rank", lambda: RankIdentity(rank, world))
        sampler = DistributedSampler(ALL, world, rank)
        return make_loader(sampler, divide=False, rank=rank, world_size=world)

    return make


def test_a_sampler_that_divides_resumes_on_other_ranks_only_after_an_epochs_last_step(make_divided):
    whole = train(make_divided(0, 2), epochs=2)
    with pytest.raises(MisuseError, match="began on 2 ranks cannot go on with 1"):
        train(make_divided(0, 1), whole[1][1], 2)
    assert sorted(chain(*list_batches(train(make_divided(0, 1), whole[2][1], 2)))) == ALL


def test_a_sampler_that_divides_resumes_from_the_position_of_rank_0(make_divided):
    _, state = train(make_divided(0, 2))[4]
    whole = train(make_divided(1, 2))
    assert list_batches(train(make_divided(1, 2), state)) == list_batches(whole[5:])


def test_a_sampler_that_divides_follows_the_programs_seeds_and_resumes_without_them():
    def make(seed):
        torch.manual_seed(seed)
        return make_loader(RandomSampler(ALL), divide=False)

    assert list(make(1)) == list(make(1)) != list(make(2))
    whole = train(make(1))
    assert list_batches(train(make(2), whole[8][1])) == list_batches(whole[9:])


def test_a_position_fits_only_a_loader_with_the_same_kind_of_order():
    with_sampler, shuffled = make_loader(ALL), make_loader(None, shuffle=True)
    with pytest.raises(MisuseError, match="a sampler was added"):
        with_sampler.load_state_dict(shuffled.state_dict())
    with pytest.raises(MisuseError, match="a sampler was removed"):
        shuffled.load_state_dict(with_sampler.state_dict())


def test_a_sampler_of_single_indices_is_refused_as_a_batch_sampler():
    with pytest.raises(MisuseError, match="write sampler= and a batch size"):
        list(loader(ALL, batch_sampler=RandomSampler(ALL)))


def test_a_save_is_refused_where_lightning_reads_ahead():
    batches = make_loader(ByEpoch())
    batches.sampler.set_epoch(0)
    for _ in islice(batches, 1):
        with pytest.raises(MisuseError, match="give the sampler a __len__"):
            batches.state_dict()


def test_a_sampler_without_a_batch_size_gives_batches_of_one():
    assert list(loader(ALL, sampler=[3, 1], collate_fn=list)) == [[3], [1]]


def test_an_endless_sampler_is_refused():
    endless = type("Endless", (), {"__iter__": lambda _: itertools.repeat(0)})()
    with pytest.raises(MisuseError, match="has not ended"):
        list(make_loader(endless))


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"sampler": ALL, "batch_sampler": [ALL]}, "either sampler= or batch_sampler="),
        ({"sampler": ALL, "divide": "no"}, "must be True or False"),
        ({"batch_sampler": [ALL], "batch_size": 2}, "leave out the batch size"),
        ({"sampler": ALL, "divide": False, "global_batch_size": 2}, "give batch_size="),
        ({"sampler": BatchSampler(ALL, 4, False), "batch_size": None}, "write batch_sampler="),
        ({"prefetcher": 2}, "write num_workers= and prefetch_factor="),
        ({"sampler": iter(ALL)}, "one epoch only"),
    ],
)
def test_contradicting_options_are_refused(options, words):
    with pytest.raises(MisuseError, match=words):
        loader(ALL, **options)
