"""Loops that people write, each with what its author expects. `test_loops.py` runs them.

Each program gets a `Kind`, which makes loaders of ten batches of four samples. A loop that is not
under `torch.no_grad()` has gradients, as a training does.
"""

import itertools
import queue
import threading
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import NamedTuple

import torch
from tqdm import tqdm

PROGRAMS = {}


class Kind(NamedTuple):
    make: Callable
    is_shuffled: bool

    def check_epochs(self, steps, count):
        """Check that the steps are `count` whole epochs, each in its own order if shuffled."""
        assert len(steps) == 10 * count
        epochs = list(itertools.batched(steps, 10))
        assert all(len(set(itertools.chain(*epoch))) == 40 for epoch in epochs)
        assert len(set(epochs)) == (count if self.is_shuffled else 1)

    def check_variety(self, steps, count):
        assert not self.is_shuffled or len(set(steps)) >= count


class Bar(tqdm):
    monitor_interval = 0  # tqdm would otherwise leave a thread behind.


def program(function):
    PROGRAMS[function.__name__] = function
    return function


# -- the parts of the programs --------------------------------------------------------------------


def take(batches, count=None):
    return list(islice(batches, count))


def evaluate(batches, count=None):
    with torch.no_grad():
        return take(batches, count)


def look(loader):
    return next(iter(loader))


def hold(loader, count):
    batches = iter(loader)
    take(batches, count)
    return batches


def evaluate_whole(loader):
    assert len(evaluate(loader)) == 10


def do_nothing(*_arguments):
    pass


def cycle(loader):
    while True:
        yield from loader


def by_range(_loader, count):
    return range(count)


def by_epochs(loader, count):
    return loader.epochs(count)


def read_on_thread(loader):
    ready = queue.Queue(2)

    def fill():
        for batch in loader:
            ready.put(batch)
        ready.put(None)

    thread = threading.Thread(target=fill, daemon=True)
    thread.start()
    yield from iter(ready.get, None)
    thread.join()


def read_one_ahead(loader):
    batches = iter(loader)
    ahead = next(batches, None)
    while ahead is not None:
        batch = ahead
        ahead = next(batches, None)
        yield batch


def read_in_groups(loader):
    batches = iter(loader)
    while group := take(batches, 4):
        yield from group


def read_batched(loader):
    for group in itertools.batched(loader, 4):
        yield from group


def read_with_bar(loader):
    for _, batch in Bar(enumerate(loader), total=len(loader), disable=True):
        yield batch


def read_with_estimates(loader):
    for step, batch in enumerate(loader):
        yield batch
        if step % 4 == 0:
            take(loader, 2)


def look_and_save(loader):
    look(loader)
    loader.state_dict()


def evaluate_on_thread(loader):
    evaluate(read_on_thread(loader))


# -- three epochs, with other passes before them or after each ------------------------------------


def train(kind, outer=by_range, before=do_nothing, read=iter, after=do_nothing):
    loader = kind.make()
    _held = before(loader)
    steps = []
    numbers = []
    for epoch in outer(loader, 3):
        steps += read(loader)
        after(loader)
        numbers.append(epoch)
    assert numbers == [0, 1, 2]
    kind.check_epochs(steps, 3)


TRAININGS = {
    "range": {},
    "epochs": {"outer": by_epochs},
    "accumulation_by_batched": {"read": read_batched},
    "accumulation_by_islice": {"read": read_in_groups},
    "progress_bar": {"read": read_with_bar},
    "prefetch_thread": {"read": read_on_thread},
    "prefetcher_one_ahead": {"outer": by_epochs, "read": read_one_ahead},
    "estimate_inside_the_loop": {"read": read_with_estimates},
    "look_first": {"before": look},
    "held_look_first": {"before": partial(hold, count=1)},
    "held_look_at_two_batches_first": {"before": partial(hold, count=2)},
    "look_and_save_of_step_0_first": {"outer": by_epochs, "before": look_and_save},
    "mean_first_then_range": {"before": take},
    "mean_first_then_epochs": {"outer": by_epochs, "before": take},
    "loss_after_each_of_range": {"after": evaluate_whole},
    "loss_after_each_of_epochs": {"outer": by_epochs, "after": evaluate_whole},
    "loss_with_gradients_after_each": {"outer": by_epochs, "after": take},
    "short_loss_with_gradients_after_each": {"after": partial(take, count=2)},
    "prefetch_thread_for_the_loss_too": {
        "outer": by_epochs,
        "read": read_on_thread,
        "after": evaluate_on_thread,
    },
}
PROGRAMS |= {name: partial(train, **parts) for name, parts in TRAININGS.items()}


@program
def epoch_printed_after_each(kind):
    loader = kind.make()
    assert [(epoch, len(take(loader))) for epoch in loader.epochs(2)] == [(0, 10), (1, 10)]


@program
def final_message_with_the_epoch(kind):
    loader = kind.make()
    for _ in loader.epochs(3):
        take(loader)
    assert loader.state_dict()["epoch"] == 3


@program
def zip_of_equal_loaders(kind):
    first, second = kind.make(), kind.make()
    pairs = [pair for _ in range(3) for pair in zip(first, second, strict=False)]
    for steps in zip(*pairs, strict=True):
        kind.check_epochs(steps, 3)


# -- trainings that count steps -------------------------------------------------------------------


@program
def step_budget_with_cycle(kind):
    kind.check_epochs(take(cycle(kind.make()), 30), 3)


@program
def step_budget_that_ends_within_an_epoch(kind):
    loader = kind.make()
    take(cycle(loader), 25)
    assert loader.state_dict()["epoch"] == 2


@program
def while_steps_below_budget(kind):
    loader = kind.make()
    steps = []
    while len(steps) < 30:
        steps += loader
    kind.check_epochs(steps, 3)


@program
def new_iterator_at_stop_iteration(kind):
    loader = kind.make()
    batches = iter(loader)
    steps = []
    for _ in range(30):
        try:
            steps.append(next(batches))
        except StopIteration:
            batches = iter(loader)
            steps.append(next(batches))
    kind.check_epochs(steps, 3)


@program
def prefetcher_that_is_reset_at_each_end(kind):
    kind.check_epochs(take(read_one_ahead(cycle(kind.make())), 30), 3)


@program
def estimate_that_shares_the_iterator(kind):
    batches = cycle(kind.make())
    steps = []
    for _ in range(4):
        steps += evaluate(batches, 4)
        steps += take(batches, 6)
    kind.check_epochs(steps, 4)


@program
def zip_with_itertools_cycle(kind):
    loader = kind.make()
    assert [len(take(itertools.cycle(loader), 25)) for _ in range(3)] == [25] * 3


@program
def look_at_each_step(kind):
    loader = kind.make()
    kind.check_variety([look(loader) for _ in range(30)], 25)


# -- loops that are left early --------------------------------------------------------------------


@program
def accumulation_that_leaves_the_incomplete_group(kind):
    loader = kind.make()
    steps = []
    for _ in range(3):
        batches = iter(loader)
        steps += [next(batches) for _ in range(8)]
    kind.check_variety(steps, 17)


@program
def steps_per_epoch(kind):
    loader = kind.make()
    kind.check_variety([batch for _ in range(3) for batch in take(loader, 3)], 9)


@program
def steps_per_epoch_with_set_epoch(kind):
    loader = kind.make()
    steps = []
    for epoch in range(3):
        loader.set_epoch(epoch)
        steps += take(loader, 3)
    kind.check_variety(steps, 9)


@program
def stretches_under_epochs(kind):
    loader = kind.make()
    kind.check_epochs([batch for _ in loader.epochs(2) for batch in take(loader, 3)], 2)


@program
def warm_up_then_training(kind):
    loader = kind.make()
    take(loader, 3)
    kind.check_epochs(take(loader) + take(loader), 2)


@program
def zip_with_a_shorter_loader(kind):
    loader = kind.make()
    assert [len(list(zip(range(7), loader, strict=False))) for _ in range(3)] == [7] * 3


@program
def sweep_with_early_stopping(kind):
    loader = kind.make()
    for _ in range(3):
        kind.check_epochs(take(cycle(loader), 13)[:10], 1)


# -- validation loaders ---------------------------------------------------------------------------


def validate(kind, read, count):
    loader = kind.make()
    validations = [tuple(read(loader, count)) for _ in range(8)]
    assert {len(batches) for batches in validations} == {count or 10}
    assert kind.is_shuffled or len(set(validations)) == 1


PROGRAMS |= {
    f"validation_of_{count or 'all'}_by_{read.__name__}": partial(validate, read=read, count=count)
    for read in (take, evaluate)
    for count in (None, 4, 1)
}


@program
def validation_that_loads_its_first_position(kind):
    loader = kind.make()
    first = loader.state_dict()
    validations = set()
    for _ in range(6):
        loader.load_state_dict(first)
        validations.add(tuple(take(loader, 4)))
    assert len(validations) == 1


@program
def validation_then_sample_images(kind):
    loader = kind.make()
    for _ in range(8):
        evaluate_whole(loader)
        look(loader)


# -- trainings that fetch without gradients -------------------------------------------------------


@program
def latents(kind):
    kind.check_epochs(evaluate(cycle(kind.make()), 30), 3)


@program
def mean_then_latents(kind):
    loader = kind.make()
    take(loader)
    kind.check_epochs(evaluate(cycle(loader), 30), 3)


@program
def supervised_epoch_then_rl_epochs(kind):
    loader = kind.make()
    steps = take(loader)
    for _ in range(3):
        steps += evaluate(loader)
    kind.check_epochs(steps, 4)


@program
def rollouts_of_three_batches(kind):
    loader = kind.make()
    kind.check_variety([batch for _ in range(3) for batch in evaluate(loader, 3)], 9)


# -- resumes --------------------------------------------------------------------------------------


def run_range(loader, step):
    for _ in range(step // 10, 3):
        yield from loader


def run_epochs(loader, _step):
    for _ in loader.epochs(3):
        yield from loader


def run_with_estimates(loader, first_step):
    for step, batch in enumerate(run_range(loader, first_step), first_step + 1):
        if step % 7 == 0:
            evaluate(loader, 2)
        yield batch


def run_latents(loader, step):
    batches = cycle(loader)
    for _ in range(step, 30):
        yield from evaluate(batches, 1)


def run_rl_after_supervised_epoch(loader, step):
    if step == 0:
        yield from loader
    yield from run_latents(loader, max(step, 10))


def run_inference(loader, _step):
    batches = iter(loader)
    while taken := evaluate(batches, 1):
        yield from taken


def resume(kind, run, before=do_nothing, step=14):
    """Run to the end with a save at each step, and again from the save of `step`."""
    loader = kind.make()
    before(loader)
    whole = [(batch, loader.state_dict()) for batch in run(loader, 0)]
    _, position = whole[step - 1]

    loader = kind.make()
    loader.load_state_dict(position)
    before(loader)
    assert [(batch, loader.state_dict()) for batch in run(loader, step)] == whole[step:]


RESUMES = {
    "range": {"run": run_range},
    "epochs": {"run": run_epochs},
    "with_look": {"run": run_range, "before": look},
    "with_estimates": {"run": run_with_estimates},
    "with_first_estimate": {"run": run_epochs, "before": partial(evaluate, count=2)},
    "with_first_whole_evaluation": {"run": run_epochs, "before": evaluate_whole},
    "latents": {"run": run_latents},
    "rl_after_supervised_epoch": {"run": run_rl_after_supervised_epoch},
    "inference": {"run": run_inference, "step": 4},
}
PROGRAMS |= {f"resume_{name}": partial(resume, **parts) for name, parts in RESUMES.items()}


@program
def resume_after_break_and_save(kind):
    loader = kind.make()
    steps = take(loader, 4)
    resumed = kind.make()
    resumed.load_state_dict(loader.state_dict())
    kind.check_epochs(steps + take(resumed), 1)
