"""Only the training loop moves a loader's position."""

import math
import random
from itertools import chain, islice, repeat

import pytest
import torch
from torch.utils.data import DataLoader

from runtime import MisuseError, ShardedDataset
from runtime.data import loader

ALL = list(range(23))
BATCHES = list(DataLoader(ALL, 4, collate_fn=list))
SEEDS = 60


def make_loader(dataset=ALL, **options):
    return loader(dataset, 4, collate_fn=list, **options)


def evaluate(batches, count=None):
    with torch.no_grad():
        return list(islice(batches, count))


class TorchTraining:
    """Trains with torch's loader. One iterator lasts an epoch, and a resume skips batches."""

    def __init__(self, orders):
        self.orders = orders
        self.epoch = 0
        self.step = 0
        self.validation = self.loader

    @property
    def loader(self):
        return DataLoader(ALL, 4, sampler=self.orders[self.epoch], collate_fn=list)

    def set_epoch(self, epoch):
        assert epoch == self.epoch

    def train(self):
        for batch in islice(self.loader, self.step, None):
            self.step += 1
            yield batch

    def end_loop(self):
        if self.step == len(BATCHES):
            self.epoch += 1
            self.step = 0

    def save(self):
        return self.epoch * len(BATCHES) + self.step

    def resume(self):
        pass


class OurTraining:
    def __init__(self, shuffle):
        self.shuffle = shuffle
        self.loader = make_loader(shuffle=shuffle)
        self.validation = make_loader(shuffle=shuffle)

    @property
    def epoch(self):
        return self.loader.epoch

    def set_epoch(self, epoch):
        self.loader.set_epoch(epoch)

    def train(self):
        return iter(self.loader)

    def end_loop(self):
        pass

    def save(self):
        """Keep the state, and return how many steps it counts."""
        self.state = self.loader.state_dict()
        return self.state["epoch"] * len(BATCHES) + math.ceil(self.state["position"] / 4)

    def resume(self):
        self.loader = make_loader(shuffle=self.shuffle)
        self.loader.load_state_dict(self.state)


CLEAR_READS = ["nothing", "look", "dataset", "no_grad"]
UNCLEAR_READS = ["gradients", "validation"]


def run_random_program(training, seed, is_clear):
    """Yield what a program of loops, looks, breaks and resumes trains and evaluates.

    A clear program has none of the loops that may be refused.
    """
    rng = random.Random(seed)
    kinds = CLEAR_READS + ([] if is_clear else rng.sample(UNCLEAR_READS, rng.randrange(3)))
    sets_epochs = rng.random() < 0.3
    has_broken_off = False
    is_resumed = False

    def read_beside(kinds):
        kind = rng.choice(kinds)
        count = rng.choice([2, 3, None])
        if kind == "look":
            next(iter(training.loader))
        elif kind == "dataset":
            yield kind, list(training.loader.dataset)
        elif kind == "no_grad" and not (is_clear and is_resumed):
            yield kind, evaluate(training.loader, count)
        elif kind == "gradients":
            yield kind, list(islice(training.loader, count))
        elif kind == "validation":
            yield kind, list(islice(training.validation, count))

    epoch = 0
    yield from read_beside(kinds)
    while (epoch if sets_epochs else training.epoch) < 3:
        if sets_epochs:
            training.set_epoch(epoch)
        # A loop with gradients that stood here would be the announced one.
        yield from read_beside(CLEAR_READS)
        length = 9 if sets_epochs else rng.choice([1, 2, 3, 5, 9])
        for step, batch in enumerate(training.train(), 1):
            is_resumed = False
            yield "trained", batch
            if step > 1:
                yield from read_beside([*kinds, "gradients"])
            else:
                # Inside a loop of one batch, one with gradients is a training beside a held look.
                yield from read_beside(kinds if length > 1 else CLEAR_READS)
            if rng.random() < 0.1:
                yield "epoch", training.epoch
            if rng.random() < 0.1:
                yield "saved", training.save()
            if step == length:
                break
        training.end_loop()
        epoch += 1

        # Until a loop has been left, only a save tells a training of one batch from a look.
        is_like_look = length == 1 and not has_broken_off
        has_broken_off |= step == length
        if is_like_look or rng.random() < 0.5:
            yield "saved", training.save()
            if rng.random() < 0.5:
                training.resume()
                is_resumed = True
                has_broken_off = False
        if length > 1:
            yield from read_beside(kinds)


def compare_with_torch(shuffle, seed, is_clear):
    """Check a random program against torch's loader. Return the error if ours refuses it."""
    ordering = make_loader(shuffle=shuffle)
    orders = [list(chain(*ordering)) for _ in range(4)]
    expected = list(run_random_program(TorchTraining(orders), seed, is_clear))
    try:
        events = list(run_random_program(OurTraining(shuffle), seed, is_clear))
    except MisuseError as error:
        return str(error)

    def describe(kind, batches):
        """Leave out the order of a shuffled evaluation, which torch's loader draws anew."""
        if kind not in ("no_grad", *UNCLEAR_READS) or not shuffle:
            return kind, batches
        return kind, len(batches), len(set(chain(*batches)))

    assert [describe(*each) for each in events] == [describe(*each) for each in expected], seed
    return None


@pytest.mark.parametrize("shuffle", [False, True])
def test_clear_random_programs_train_and_evaluate_as_with_torchs_loader(shuffle, caplog):
    for seed in range(SEEDS):
        assert compare_with_torch(shuffle, seed, is_clear=True) is None, seed
    assert not caplog.text


@pytest.mark.parametrize("shuffle", [False, True])
def test_any_random_program_runs_as_with_torchs_loader_or_is_refused(shuffle):
    refusals = [compare_with_torch(shuffle, seed, is_clear=False) for seed in range(SEEDS)]
    assert None in refusals
    for problem in ("was not announced", "only the rest of a resumed epoch", "was left early"):
        assert any(problem in refusal for refusal in filter(None, refusals)), problem


@pytest.mark.parametrize("count", [3, len(ALL)])
def test_a_look_before_each_epoch_costs_no_step(count):
    batches = make_loader(ALL[:count], shuffle=True)
    for epoch in range(6):
        next(iter(batches))
        batches.sampler.set_epoch(epoch)
        assert batches.epoch == epoch
        assert sorted(chain(*batches)) == ALL[:count]


def test_a_held_look_leaves_the_training_alone():
    batches = make_loader()
    look = iter(batches)
    assert next(look) == BATCHES[0]
    assert batches.epoch == 0
    trained = []
    for batch in batches:
        trained.append(batch)
        if len(trained) == 3:
            assert next(look) == BATCHES[1]
    assert (trained, batches.epoch) == (BATCHES, 1)


def test_an_evaluation_with_gradients_in_the_first_step_works_unless_it_is_saved():
    batches = make_loader()
    assert [(batch, list(batches)) for batch in batches] == [(each, BATCHES) for each in BATCHES]
    assert list(zip(batches, batches, strict=False)) == list(zip(BATCHES, BATCHES, strict=True))
    batches = make_loader()
    with pytest.raises(MisuseError, match="has taken samples from this one"):
        [(list(batches), batches.state_dict()) for _ in batches]


def test_an_evaluation_that_breaks_begins_anew_or_is_refused():
    batches = make_loader()
    assert [evaluate(batches, 2) for _ in range(5)] == [BATCHES[:2]] * 5
    assert [next(iter(batches)) for _ in range(5)] == [BATCHES[0]] * 5
    assert list(islice(batches, 2)) == BATCHES[:2]
    with pytest.raises(MisuseError, match=r"left early.*torch\.no_grad"):
        list(batches)


@pytest.mark.parametrize("shuffle", [False, True])
def test_after_a_break_set_epoch_does_not_say_whether_to_go_on(shuffle):
    batches = make_loader(shuffle=shuffle)
    batches.set_epoch(0)
    list(islice(batches, 2))
    batches.set_epoch(0)
    with pytest.raises(MisuseError, match="left early"):
        list(batches)


def test_a_training_goes_on_although_it_holds_its_last_iterator():
    batches = make_loader()
    trained = []
    while batches.epoch < 2:
        loop = iter(batches)
        trained += islice(loop, 4)
    assert trained == BATCHES * 2


def test_a_training_that_saves_goes_on_after_a_break_without_counting_epochs():
    batches = make_loader()
    trained = []
    for length in (2, 1, 3):
        trained += islice(batches, length)
        batches.state_dict()
    assert trained == BATCHES


@pytest.mark.parametrize("count", [3, None])
@pytest.mark.parametrize("owner", [lambda batches: batches, lambda batches: batches.sampler])
def test_set_epoch_undoes_an_unannounced_loop(count, owner):
    batches = make_loader()
    list(islice(batches, count))
    owner(batches).set_epoch(0)
    assert list(batches) == BATCHES
    assert batches.epoch == 1


@pytest.mark.parametrize("count", [3, None])
def test_an_epoch_that_may_count_an_evaluation_is_refused(count):
    batches = make_loader()
    list(islice(batches, count))
    with pytest.raises(MisuseError, match=r"not announced.*while loader\.epoch.*torch\.no_grad"):
        _ = batches.epoch


def test_a_look_after_a_read_of_the_epoch_costs_no_step():
    batches = make_loader()
    for epoch in range(3):
        assert batches.epoch == epoch
        next(iter(batches))
        assert batches.epoch == epoch
        assert list(batches) == BATCHES


def test_a_save_after_one_batch_counts_an_announced_step_but_no_look():
    batches = make_loader()
    batches.set_epoch(0)
    list(batches)
    next(iter(batches))
    assert batches.state_dict()["position"] == 0
    batches.set_epoch(1)
    next(iter(batches))
    assert batches.state_dict()["position"] == 4


def test_epochs_without_gradients_count_and_are_shuffled_anew_after_a_look():
    expected = make_loader(shuffle=True)
    epochs = [list(expected) for _ in range(3)]
    batches = make_loader(shuffle=True)
    next(iter(batches))
    assert [evaluate(batches) for _ in range(3)] == epochs
    seen = []
    while batches.epoch < 3:
        next(iter(batches))
        seen.append(evaluate(batches))
    assert seen == epochs


def test_a_loop_without_gradients_resumes_but_is_refused_as_an_evaluation():
    batches = make_loader()
    batches.load_state_dict(batches.state_dict() | {"position": 8})
    assert evaluate(batches) == BATCHES[2:]
    with pytest.raises(MisuseError, match=r"only the rest.*a loader of its own"):
        list(batches)


def test_a_resumed_training_may_first_evaluate_a_few_shuffled_batches():
    expected = list(make_loader(shuffle=True))
    batches = make_loader(shuffle=True)
    state = batches.state_dict() | {"position": 8}
    batches.load_state_dict(state)
    assert len(evaluate(batches, 3)) == 3
    assert list(batches) == expected[2:]

    batches = make_loader(shuffle=True)
    batches.load_state_dict(state)
    evaluate(batches, 4)
    with pytest.raises(MisuseError, match="only the rest"):
        list(batches)


def test_an_inference_without_gradients_counts_epochs_and_resumes():
    batches = make_loader()
    assert evaluate(batches, 2) == BATCHES[:2]
    resumed = make_loader()
    resumed.load_state_dict(batches.state_dict())
    seen = []
    while resumed.epoch < 2:
        seen += evaluate(resumed, 3)
    assert seen == BATCHES[2:] + BATCHES


def test_a_training_of_one_step_is_saved():
    batches = make_loader()
    seen = []
    while batches.epoch < 1:
        seen.append(next(iter(batches)))
        batches.state_dict()
    assert seen == BATCHES


@pytest.mark.parametrize(("has_gradients", "world_size"), [(True, None), (False, 2)])
def test_a_look_at_each_step_is_refused_until_it_sets_the_epoch(has_gradients, world_size):
    group = {"rank": 1, "world_size": world_size} if world_size else {}
    batches = make_loader(shuffle=True, **group)
    looks = set()
    with torch.set_grad_enabled(has_gradients):
        with pytest.raises(MisuseError, match=r"one iterator.*set_epoch"):
            [next(iter(batches)) for _ in range(5)]
        batches = make_loader(shuffle=True, **group)
        for step in range(9):
            batches.set_epoch(step)
            looks.add(tuple(next(iter(batches))))
    assert len(looks) == 9


def test_a_look_at_each_step_is_refused_also_between_evaluations():
    batches = make_loader(shuffle=True)
    with pytest.raises(MisuseError, match="one iterator"):
        [(next(iter(batches)), evaluate(batches)) for _ in range(5)]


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


def test_a_sampler_goes_on_after_a_break_only_while_its_epochs_count_up():
    batches = make_loader()
    for epoch in range(2):
        batches.sampler.set_epoch(epoch)
        assert list(islice(batches, 2)) == BATCHES[2 * epoch :][:2]
    batches.sampler.set_epoch(0)
    with pytest.raises(MisuseError, match=r"left early.*reset\(\)"):
        list(batches)
    batches.dataset.reset()
    assert list(batches) == BATCHES


def test_a_sampler_does_not_let_a_training_go_on_behind_a_held_iterator():
    batches = make_loader()
    held = iter(batches)
    list(islice(held, 2))
    batches.sampler.set_epoch(0)
    with pytest.raises(MisuseError, match="left early"):
        list(batches)


@pytest.mark.parametrize("shuffle", [False, True])
def test_epochs_of_a_few_steps_begin_anew_as_their_refusal_says(shuffle):
    batches = make_loader(shuffle=shuffle)
    with pytest.raises(MisuseError, match=r"loader\.set_epoch\(epoch\)"):
        [list(islice(batches, 4)) for _ in range(2)]
    ordering = make_loader(shuffle=shuffle)
    batches = make_loader(shuffle=shuffle)
    for epoch in range(3):
        batches.set_epoch(epoch)
        assert list(islice(batches, 4)) == list(ordering)[:4]


def test_a_training_after_a_saved_look_is_refused():
    batches = make_loader()
    next(iter(batches))
    batches.state_dict()
    with pytest.raises(MisuseError, match="could go on or begin anew"):
        list(batches)


def test_a_training_beside_an_open_iterator_is_refused():
    batches = make_loader()
    held = iter(batches)
    list(islice(held, 2))
    with pytest.raises(MisuseError, match="does not move the position"):
        [batches.state_dict() for _ in batches]
    with pytest.raises(MisuseError, match="does not move the position"):
        [list(batches) for _ in range(9) if batches.epoch < 1]


def test_loops_over_a_sharded_dataset_leave_its_loader_alone():
    dataset = ShardedDataset(ALL)
    assert list(dataset) == ALL
    batches = make_loader(dataset)
    assert list(dataset) == list(batches.dataset) == ALL
    assert batches.epoch == 0
    assert list(batches) == BATCHES


def test_the_dataset_of_a_loader_has_all_samples_and_can_get_a_second_loader(eleven):
    for dataset in (eleven, range(11)):
        batches = make_loader(dataset, rank=1, world_size=2)
        assert list(batches.dataset) == list(chain(*make_loader(batches.dataset))) == ALL[:11]
        assert batches.epoch == 0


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
