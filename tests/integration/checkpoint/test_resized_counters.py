"""Restore the loaders of torchdata and the schedulers of accelerate on other ranks."""

from argparse import Namespace
from itertools import islice

import numpy as np
import pytest
import torch
from accelerate.scheduler import AcceleratedScheduler
from torch.optim.lr_scheduler import (
    CosineAnnealingLR,
    LambdaLR,
    LinearLR,
    MultiStepLR,
    SequentialLR,
)
from torch.utils.data import DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler
from transformers.optimization import get_wsd_schedule

from runtime import CheckpointError
from runtime.data import loader
from tests.unit.checkpoint.restore.restores import make_layers, play_rank, restore
from tests.unit.checkpoint.saves import save

__all__ = ["play_rank"]  # This is a fixture.

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")


def make_stateful_loader(rank, world, sampler_class=DistributedSampler, **options):
    sampler = sampler_class(range(12), world, rank)
    return StatefulDataLoader(range(12), 2, sampler=sampler, **options)


@pytest.mark.parametrize("world", [1, 3])
@pytest.mark.parametrize(("taken", "num_workers"), [(0, 0), (None, 0), (None, 1)])
def test_a_stateful_dataloader_gives_a_whole_epoch_on_other_ranks_if_none_was_under_way(
    tmp_path, play_rank, world, taken, num_workers
):
    play_rank(0, 2)
    batches = make_stateful_loader(0, 2, num_workers=num_workers)
    list(islice(batches, taken))
    assert not save(tmp_path, {"data": batches})

    play_rank(0, world)
    resumed = make_stateful_loader(0, world, num_workers=num_workers)
    restore(tmp_path, {"data": resumed})
    assert torch.cat(list(resumed)).tolist() == list(resumed.sampler)


@pytest.mark.parametrize("num_workers", [0, 1])
def test_a_stateful_dataloader_shuffles_on_after_its_epoch_on_other_ranks(
    tmp_path, play_rank, num_workers
):
    def make_loader(size):
        torch.manual_seed(0)
        return StatefulDataLoader(range(size), 4, shuffle=True, num_workers=num_workers)

    play_rank(0, 2)
    batches = make_loader(12)
    list(batches)
    assert not save(tmp_path, {"data": batches})

    play_rank(0, 3)
    resumed = restore(tmp_path, {"data": make_loader(12)})["data"]
    assert torch.cat(list(resumed)).tolist() == torch.cat(list(batches)).tolist()
    smaller = restore(tmp_path, {"data": make_loader(8)})["data"]
    assert sorted(torch.cat(list(smaller)).tolist()) == list(range(8))


@pytest.mark.parametrize(
    ("taken", "sampler_class"), [(2, DistributedSampler), (None, StatefulDistributedSampler)]
)
def test_a_stateful_dataloader_whose_count_would_last_is_refused_on_other_ranks(
    tmp_path, play_rank, taken, sampler_class
):
    play_rank(0, 2)
    batches = make_stateful_loader(0, 2, sampler_class)
    list(islice(batches, taken))
    assert not save(tmp_path, {"data": batches})
    restore(tmp_path, {"data": make_stateful_loader(0, 2, sampler_class)})

    play_rank(0, 1)
    with pytest.raises(CheckpointError, match=r"state\['data'\] is a StatefulDataLoader"):
        restore(tmp_path, {"data": make_stateful_loader(0, 1, sampler_class)})


def decay_late(optimizer, length):
    return LambdaLR(optimizer, lambda count: min(1, 2 - 2 * count / length))


def decay_late_as_transformers(optimizer, length):
    return get_wsd_schedule(optimizer, 0, length // 2, num_training_steps=length)


def decay_by_arguments(optimizer, length):
    arguments = Namespace(length=length)
    return LambdaLR(optimizer, lambda count: np.cos(count / arguments.length))


def decay_in_stages(optimizer, length):
    return MultiStepLR(optimizer, [length // 2])


def after_warmup(schedule, steps):
    def make(optimizer, length):
        stages = [LinearLR(optimizer), schedule(optimizer, np.int64(length))]
        return SequentialLR(optimizer, stages, (steps,))

    return make


def make_state(schedule, length=24, batch_size=2):
    optimizer = torch.optim.SGD(make_layers().parameters())
    scheduler = AcceleratedScheduler(schedule(optimizer, length), optimizer)
    optimizer.step()
    data = loader(range(48), batch_size)
    return {"scheduler": scheduler, "validation": loader(range(8), 2), "data": data}


def save_after_four_counts(folder, state):
    for _ in range(4):
        state["scheduler"].scheduler.step()
    assert not save(folder, state)


@pytest.mark.parametrize(
    "schedule",
    [
        decay_late,  # This schedule and the next are flat at the save.
        decay_late_as_transformers,
        decay_by_arguments,
        decay_in_stages,
        CosineAnnealingLR,
        after_warmup(CosineAnnealingLR, 5),
        after_warmup(decay_late, 5),
        after_warmup(decay_by_arguments, 2),
    ],
)
def test_a_prepared_scheduler_keeps_its_pace_or_is_refused(tmp_path, play_rank, schedule):
    play_rank(0, 2)
    save_after_four_counts(tmp_path, make_state(schedule))
    play_rank(0, 1)
    assert restore(tmp_path, make_state(schedule))["scheduler"].scheduler.last_epoch == 4
    with pytest.raises(CheckpointError, match=r"state\['scheduler'\] .* the schedule's"):
        restore(tmp_path, make_state(schedule, length=12))
    with pytest.raises(CheckpointError, match=r"batch size in state\['data'\]"):
        restore(tmp_path, make_state(schedule, batch_size=4))


def test_neither_a_save_nor_a_restore_on_the_same_ranks_calls_the_schedule(tmp_path, play_rank):
    counts = []

    def schedule(optimizer, length):
        return LambdaLR(optimizer, lambda count: counts.append(count) or 1)

    play_rank(0, 2)
    state = make_state(schedule)
    save_after_four_counts(tmp_path, state)
    restore(tmp_path, state)
    assert counts == [0, 1, 2, 3, 4]


def test_the_scheduler_inside_a_prepared_one_is_restored_unchecked(tmp_path, play_rank):
    play_rank(0, 2)
    save_after_four_counts(tmp_path, make_state(decay_late))
    play_rank(0, 1)
    state = make_state(decay_late, batch_size=4)
    state["scheduler"] = state["scheduler"].scheduler
    assert restore(tmp_path, state)["scheduler"].last_epoch == 4


@pytest.mark.filterwarnings("ignore:Detected call of `lr_scheduler.step")
@pytest.mark.parametrize("keeps_global_size", [False, True])
def test_the_advice_for_a_refused_scheduler_keeps_the_rates(tmp_path, play_rank, keeps_global_size):
    def make(warmup, length):
        optimizer = torch.optim.SGD(make_layers().parameters(), lr=1)
        scheduler = LambdaLR(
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
    with pytest.raises(CheckpointError, match="divide those lengths by 2, "):
        restore(tmp_path, make(2, 24)[0])

    state, resumed = make(2, 12) if keeps_global_size else make(4, 24)
    if keeps_global_size:
        del state["scheduler"]
        advance(resumed, 5)
    restore(tmp_path, state)
    for _ in range(7):
        assert advance(resumed, 1 if keeps_global_size else 2) == pytest.approx(advance(saved, 2))
