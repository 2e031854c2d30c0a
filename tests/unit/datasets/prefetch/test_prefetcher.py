"""A loader with the program's own prefetcher."""

import queue
import threading
from collections import deque
from functools import partial
from itertools import chain, islice

import pytest
import torch

from runtime import MisuseError
from runtime.data import loader


def hold(count, batches):
    held = deque()
    for batch in batches:
        held.append(batch)
        if len(held) > count:
            yield held.popleft()
    yield from held


def on_thread(batches):
    ready = queue.Queue()

    def fill():
        for batch in chain(batches, [None]):
            ready.put(batch)

    threading.Thread(target=fill, daemon=True).start()
    return iter(ready.get, None)


def make_loader(prefetcher, collate=list):
    return loader(range(24), 4, shuffle=True, collate_fn=collate, prefetcher=prefetcher)


@pytest.mark.parametrize("prefetcher", [partial(hold, 1), partial(hold, 8), on_thread])
def test_a_resume_from_any_step_gives_the_remaining_batches(prefetcher):
    def train(batches):
        return [(batch, batches.state_dict()) for _ in batches.epochs(2) for batch in batches]

    whole = train(make_loader(prefetcher))
    assert whole == train(make_loader(None))
    for step, (_, state) in enumerate(whole, 1):
        resumed = make_loader(prefetcher)
        resumed.load_state_dict(state)
        assert train(resumed) == whole[step:]


def test_a_resume_repeats_the_random_numbers_of_held_batches_and_of_the_training():
    def augment(samples):
        return [*samples, torch.rand(()).item()]

    def train(saved=None):
        torch.manual_seed(0)
        batches = make_loader(lambda batches: hold(2, map(augment, batches)), augment)
        if saved:
            batches.load_state_dict(saved[0])
            torch.set_rng_state(saved[1])
        return [(augment(b), (batches.state_dict(), torch.get_rng_state())) for b in batches]

    whole = train()
    assert len({number for batch, _ in whole for number in batch[4:]}) == 18
    assert [batch for batch, _ in train(whole[1][1])] == [batch for batch, _ in whole[2:]]


def test_an_error_comes_after_the_batches_before_it_and_can_be_skipped():
    def collate(samples):
        if 8 in samples:
            raise KeyError(8)
        return samples[0]

    batches = iter(loader(range(24), 4, collate_fn=collate, prefetcher=partial(hold, 3)))
    assert list(islice(batches, 2)) == [0, 4]
    with pytest.raises(KeyError):
        next(batches)
    assert list(batches) == [12, 16, 20]


def test_a_prefetcher_gets_no_batch_after_its_loop_has_ended():
    inputs = []
    batches = iter(make_loader(lambda fed: inputs.append(fed) or fed))
    next(batches)
    batches.close()
    assert list(inputs[0]) == []


@pytest.mark.parametrize(
    "prefetcher", [lambda batches: islice(batches, 0, None, 2), lambda batches: chain(batches, [0])]
)
def test_a_prefetcher_that_drops_or_adds_batches_is_refused(prefetcher):
    with pytest.raises(MisuseError, match="the prefetcher"):
        list(make_loader(prefetcher))
