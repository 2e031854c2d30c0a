"""Warn of a schedule that has ended. `with_accelerate.py` does this with the real accelerate."""

import math
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from torch.optim import lr_scheduler

from runtime import ShardedDataset
from runtime.datasets.accelerate import schedules
from runtime.datasets.loading import BatchSize
from runtime.datasets.prepared import PreparedLoader

RANKS = 2
STEPS = 20


def decay_to_floor(step, num_training_steps):
    return max(0.1, 1 - step / num_training_steps)


def warm_up_then_cosine(optimizer, length):
    warm_up = lr_scheduler.LinearLR(optimizer, total_iters=2)
    cosine = lr_scheduler.CosineAnnealingLR(optimizer, length - 2)
    return lr_scheduler.SequentialLR(optimizer, [warm_up, cosine], [2])


SCHEDULES = {
    "linear": lr_scheduler.PolynomialLR,
    "cosine": partial(lr_scheduler.CosineAnnealingLR, eta_min=0.1),
    "one cycle": lambda optimizer, length: lr_scheduler.OneCycleLR(optimizer, 1, length),
    "sequential": warm_up_then_cosine,
    "floor": lambda optimizer, length: lr_scheduler.LambdaLR(
        optimizer, partial(decay_to_floor, num_training_steps=length)
    ),
}


class Prepared(SimpleNamespace):
    __hash__ = object.__hash__


def count_warnings(build_scheduler, monkeypatch):
    """Train for one epoch, and step the scheduler as accelerate does."""
    warnings = set()
    monkeypatch.setattr(schedules, "warn_once", lambda _log, text: warnings.add(text))
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=1, momentum=0.9)
    scheduler = build_scheduler(optimizer)
    dataset = ShardedDataset(range(RANKS * STEPS), rank=0, world_size=RANKS)
    batches = PreparedLoader(dataset, BatchSize(1), list, {})
    prepared = Prepared(
        scheduler=scheduler,
        step_with_optimizer=True,
        split_batches=False,
        gradient_state=SimpleNamespace(sync_gradients=True, active_dataloader=batches, num_steps=1),
    )
    for _ in range(STEPS):
        optimizer.step()
        for _ in range(RANKS):
            if scheduler.last_epoch < getattr(scheduler, "total_steps", math.inf):
                scheduler.step()
        schedules._count_step(prepared)
    return len(warnings)


@pytest.mark.parametrize("name", SCHEDULES)
@pytest.mark.parametrize(
    ("length", "warns"), [(STEPS, True), (RANKS * STEPS, False), (RANKS * (STEPS - 1), False)]
)
def test_only_a_schedule_that_is_far_too_short_gets_a_warning(name, length, warns, monkeypatch):
    def build(optimizer):
        return SCHEDULES[name](optimizer, length)

    assert count_warnings(build, monkeypatch) == warns


@pytest.mark.parametrize(
    "build",
    [
        partial(lr_scheduler.CosineAnnealingLR, T_max=STEPS // 4),
        partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: step < 0.75 * RANKS * STEPS),
    ],
    ids=["short cycles", "last quarter at 0"],
)
def test_a_schedule_that_was_not_sized_for_one_rank_is_quiet(build, monkeypatch):
    assert count_warnings(build, monkeypatch) == 0
