"""The learning rate schedulers of torch. Most change their phase soon after the saved step."""

from functools import partial

import torch
from torch.optim import Optimizer, lr_scheduler, swa_utils

from tests.sweep.subjects.modules import forward_sequences, make_linear
from tests.sweep.subjects.subject import State, Subject


def make_sequential(optimizer: Optimizer) -> lr_scheduler.LRScheduler:
    phases = [lr_scheduler.LinearLR(optimizer), lr_scheduler.MultiStepLR(optimizer, [1])]
    return lr_scheduler.SequentialLR(optimizer, phases, milestones=[3])


def make_chained(optimizer: Optimizer) -> lr_scheduler.LRScheduler:
    factors = [lr_scheduler.LinearLR(optimizer), lr_scheduler.MultiStepLR(optimizer, [3])]
    return lr_scheduler.ChainedScheduler(factors)


def make_with_tensor_lr(optimizer: Optimizer) -> lr_scheduler.LRScheduler:
    optimizer.param_groups[0]["lr"] = torch.tensor(0.1)
    return lr_scheduler.CosineAnnealingLR(optimizer, T_max=9)


SCHEDULERS = {
    "LambdaLR": partial(lr_scheduler.LambdaLR, lr_lambda=partial(pow, 0.9)),
    "MultiplicativeLR": partial(lr_scheduler.MultiplicativeLR, lr_lambda=lambda step: 0.9),
    "StepLR": partial(lr_scheduler.StepLR, step_size=3),
    "MultiStepLR": partial(lr_scheduler.MultiStepLR, milestones=[1, 3]),
    "ConstantLR": lr_scheduler.ConstantLR,
    "LinearLR": lr_scheduler.LinearLR,
    "ExponentialLR": partial(lr_scheduler.ExponentialLR, gamma=0.9),
    "PolynomialLR": lr_scheduler.PolynomialLR,
    "CosineAnnealingLR": partial(lr_scheduler.CosineAnnealingLR, T_max=9),
    "CosineAnnealingWarmRestarts": partial(lr_scheduler.CosineAnnealingWarmRestarts, T_0=3),
    "CyclicLR": partial(lr_scheduler.CyclicLR, base_lr=0.01, max_lr=0.1, step_size_up=3),
    "OneCycleLR": partial(lr_scheduler.OneCycleLR, max_lr=0.1, total_steps=9),
    "ReduceLROnPlateau": partial(lr_scheduler.ReduceLROnPlateau, patience=1),
    "SWALR": partial(swa_utils.SWALR, swa_lr=0.1),
    "SequentialLR": make_sequential,
    "ChainedScheduler": make_chained,
    "tensor_lr": make_with_tensor_lr,
}


def step_scheduler(state: State) -> None:
    scheduler = state["scheduler"]
    if isinstance(scheduler, lr_scheduler.ReduceLROnPlateau):
        scheduler.step(metrics=1.0)
    else:
        scheduler.step()


def list_names() -> list[str]:
    return list(SCHEDULERS)


def make_subject(name: str) -> Subject:
    def make_scheduler(state: State) -> State:
        return {"scheduler": SCHEDULERS[name](state["optimizer"])}

    return Subject(make_linear, forward_sequences, make_scheduler, step_scheduler)
