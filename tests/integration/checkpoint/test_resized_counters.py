"""Restore the loaders of torchdata and the schedulers of accelerate on other ranks."""

from itertools import islice

import numpy as np
import pytest
import torch
from accelerate.scheduler import AcceleratedScheduler
from torchdata.stateful_dataloader import StatefulDataLoader

from runtime import CheckpointError
from runtime.data import loader
from tests.unit.checkpoint.restore.restores import make_layers, play_rank, restore
from tests.unit.checkpoint.saves import save

__all__ = ["play_rank"]  # This is a fixture.


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
@pytest.mark.parametrize("taken", [0, 2, None])
def test_a_stateful_dataloader_is_refused_once_it_has_given_a_batch(tmp_path, play_rank, taken):
    play_rank(0, 2)
    batches = StatefulDataLoader(range(4))
    list(islice(batches, taken))
    assert not save(tmp_path, {"data": batches})
    restore(tmp_path, {"data": StatefulDataLoader(range(4))})
    play_rank(0, 1)
    if taken != 0:
        with pytest.raises(CheckpointError, match=r"state\['data'\] is a StatefulDataLoader"):
            restore(tmp_path, {"data": StatefulDataLoader(range(8))})
    else:
        assert len(list(restore(tmp_path, {"data": StatefulDataLoader(range(8))})["data"])) == 8


def decay_late(optimizer, length):
    return torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda count: min(1, 2 - 2 * count / length)
    )


def decay_in_stages(optimizer, length):
    return torch.optim.lr_scheduler.MultiStepLR(optimizer, [length // 2])


def decay_after_warmup(optimizer, length):
    stages = [torch.optim.lr_scheduler.LinearLR(optimizer), COSINE(optimizer, np.int64(length))]
    return torch.optim.lr_scheduler.SequentialLR(optimizer, stages, (5,))


COSINE = torch.optim.lr_scheduler.CosineAnnealingLR


@pytest.mark.parametrize(
    ("schedule", "length", "batch_size", "count"),
    [
        (decay_late, 24, 2, 4),  # The schedule counts batches.
        (decay_late, 12, 2, 2),  # The schedule counts steps times ranks, and is flat at the save.
        (decay_late, 12, 4, 2),
        (decay_late, 24, 4, None),
        (COSINE, 24, 2, 4),
        (COSINE, 12, 2, None),
        (COSINE, 24, 4, None),
        (decay_in_stages, 24, 2, 4),
        (decay_in_stages, 12, 2, None),
        (decay_after_warmup, 24, 2, 4),
        (decay_after_warmup, 12, 2, None),
    ],
)
def test_a_prepared_scheduler_keeps_its_pace_or_is_refused(
    tmp_path, play_rank, schedule, length, batch_size, count
):
    def make(length, batch_size):
        optimizer = torch.optim.SGD(make_layers().parameters())
        optimizer.step()
        scheduler = AcceleratedScheduler(schedule(optimizer, length), optimizer)
        data = loader(range(48), batch_size)
        return {"scheduler": scheduler, "validation": loader(range(8), 2), "data": data}

    play_rank(0, 2)
    state = make(24, 2)
    state["scheduler"].scheduler.last_epoch = 4
    assert not save(tmp_path, state)
    play_rank(0, 1)
    state = make(length, batch_size)
    if count is None:
        with pytest.raises(CheckpointError, match=r"scheduler state\['scheduler'\]"):
            restore(tmp_path, state)
    else:
        assert restore(tmp_path, state)["scheduler"].scheduler.last_epoch == count


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("keeps_global_size", [False, True])
def test_the_advice_for_a_refused_scheduler_keeps_the_rates(tmp_path, play_rank, keeps_global_size):
    def make(warmup, length):
        optimizer = torch.optim.SGD(make_layers().parameters(), lr=1)
        scheduler = torch.optim.lr_scheduler.LambdaLR(
            optimizer, lambda count: min(count / warmup, (length - count) / (length - warmup))
        )
        state = {"optimizer": optimizer, "data": loader(range(48), 2)}
        return state | {"scheduler": AcceleratedScheduler(scheduler, optimizer)}, scheduler

    def advance(scheduler, counts):
        for _ in range(counts):
            scheduler.step()
        return scheduler.optimizer.param_groups[0]["lr"]

    play_rank(0, 2)
    state, saved = make(4, 24)
    advance(saved, 10)
    assert not save(tmp_path, state)
    play_rank(0, 1)
    with pytest.raises(CheckpointError, match=r"lengths by 2, .* step it 5 times before"):
        restore(tmp_path, make(2, 24)[0])

    state, resumed = make(2, 12) if keeps_global_size else make(4, 24)
    if keeps_global_size:
        del state["scheduler"]
        advance(resumed, 5)
    restore(tmp_path, state)
    for _ in range(7):
        assert advance(resumed, 1 if keeps_global_size else 2) == pytest.approx(advance(saved, 2))
