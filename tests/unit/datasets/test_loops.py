"""Only the training loop moves a loader's position."""

import random
from itertools import chain, islice

import pytest
import torch
from torch.utils.data import DataLoader

from runtime import MisuseError, ShardedDataset
from runtime.data import loader

ALL = list(range(23))
BATCHES = list(DataLoader(ALL, 4, collate_fn=list))


def make_loader(dataset=ALL, **options):
    return loader(dataset, 4, collate_fn=list, **options)


def evaluate(batches, count=None):
    with torch.no_grad():
        return list(islice(batches, count))


def train(batches):
    weight = torch.ones((), requires_grad=True)
    trained = []
    for batch in batches:
        (weight * 2).backward()
        trained.append(batch)
    return trained


class TorchTraining:
    """Trains with torch's loader. One iterator lasts an epoch, and a resume skips batches."""

    def __init__(self, orders):
        self.orders = orders
        self.epoch = 0
        self.step = 0

    @property
    def loader(self):
        return DataLoader(ALL, 4, sampler=self.orders[self.epoch], collate_fn=list)

    def train(self):
        for batch in islice(self.loader, self.step, None):
            self.step += 1
            yield batch
        self.end_epoch()

    def end_epoch(self):
        if self.step == len(BATCHES):
            self.epoch += 1
            self.step = 0

    def resume(self):
        self.end_epoch()


class OurTraining:
    def __init__(self, shuffle):
        self.shuffle = shuffle
        self.loader = make_loader(shuffle=shuffle)

    @property
    def epoch(self):
        return self.loader.epoch

    def train(self):
        return iter(self.loader)

    def end_epoch(self):
        pass

    def resume(self):
        state = self.loader.state_dict()
        self.loader = make_loader(shuffle=self.shuffle)
        self.loader.load_state_dict(state)


def run_random_program(training, seed):
    """Return what a program of loops, looks, breaks and resumes has trained and evaluated."""
    rng = random.Random(seed)
    events = []

    def read_beside(is_within_training):
        kind = rng.choice(["nothing", "look", "dataset", "evaluation", "gradients"])
        count = rng.choice([2, 3, None])
        if kind == "look":
            next(iter(training.loader))
        elif kind == "dataset":
            events.append(("dataset", list(training.loader.dataset)))
        elif kind == "evaluation":
            batches = evaluate(training.loader, count)
            # Before a training, an evaluation begins at the position, as a resumed inference must.
            if is_within_training:
                events.append(("evaluated", batches))
        elif kind == "gradients" and is_within_training == "after a step":
            events.append(("evaluated", list(islice(training.loader, count))))

    while training.epoch < 3:
        read_beside(is_within_training=False)
        length = rng.choice([2, 3, 5, 9])
        for step, batch in enumerate(training.train(), 1):
            events.append(("trained", batch))
            read_beside("after a step" if step > 1 else "in the first step")
            # A loop that breaks after one batch is a look.
            if step == length:
                break
        training.end_epoch()
        if rng.random() < 0.3:
            training.resume()
    return events


@pytest.mark.parametrize("shuffle", [False, True])
def test_random_programs_train_and_evaluate_as_with_torchs_loader(shuffle, caplog):
    ordering = make_loader(shuffle=shuffle)
    orders = [list(chain(*ordering)) for _ in range(3)]
    for seed in range(40):
        expected = run_random_program(TorchTraining(orders), seed)
        assert run_random_program(OurTraining(shuffle), seed) == expected, seed
    assert not caplog.text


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
    with pytest.raises(MisuseError, match=r"torch\.no_grad.*set_epoch"):
        list(batches)


def test_a_training_that_breaks_goes_on_in_the_epoch_that_it_has_set():
    batches = make_loader()
    batches.set_epoch(0)
    assert list(islice(batches, 2)) == BATCHES[:2]
    batches.set_epoch(0)
    assert list(batches) == BATCHES[2:]


@pytest.mark.parametrize("count", [3, None])
@pytest.mark.parametrize("position", [0, 8])
def test_the_first_set_epoch_undoes_the_loops_before_it(count, position):
    batches = make_loader()
    if position:
        batches.load_state_dict(batches.state_dict() | {"position": position})
    list(islice(batches, count))
    batches.set_epoch(0)
    assert train(batches) == BATCHES[position // 4 :]


@pytest.mark.parametrize("count", [3, None])
def test_a_training_that_lacks_the_samples_of_an_idle_loop_is_refused(count):
    batches = make_loader(shuffle=True)
    list(islice(batches, count))
    assert batches.epoch < 2
    with pytest.raises(MisuseError, match=r"without training.*torch\.no_grad"):
        train(batches)


@pytest.mark.parametrize("count", [3, None])
def test_an_idle_loop_between_epochs_is_refused_also_after_a_save(count):
    batches = make_loader(shuffle=True)
    assert batches.epoch == 0
    train(batches)
    list(islice(batches, count))
    batches.state_dict()
    with pytest.raises(MisuseError, match="without training"):
        train(batches)


def test_the_empty_loop_after_a_resume_is_not_idle():
    batches = make_loader()
    batches.load_state_dict(batches.state_dict() | {"position": len(ALL)})
    batches.set_epoch(0)
    assert train(batches) == []
    assert batches.epoch == 1
    assert train(batches) == BATCHES


def test_an_idle_loop_that_costs_the_training_nothing_is_allowed():
    batches = make_loader()
    list(batches)
    assert train(batches) == BATCHES

    # This training skips its first batch, and breaks.
    batches = make_loader(shuffle=True)
    train(islice(batches, 1, 3))
    assert len(train(batches)) == len(BATCHES) - 3


def test_a_save_after_one_batch_counts_a_training_step_but_no_look():
    batches = make_loader()
    train(batches)
    next(iter(batches))
    assert batches.state_dict()["position"] == 0
    assert train(islice(batches, 1)) == BATCHES[:1]
    assert batches.state_dict()["position"] == 4
    assert train(batches) == BATCHES[1:]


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


def test_a_look_at_each_step_is_refused():
    batches = make_loader(shuffle=True)
    with pytest.raises(MisuseError, match="keep one iterator"):
        [next(iter(batches)) for _ in range(5)]


def test_a_training_after_a_saved_look_is_refused():
    batches = make_loader()
    next(iter(batches))
    batches.state_dict()
    with pytest.raises(MisuseError, match="saved after a look"):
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
