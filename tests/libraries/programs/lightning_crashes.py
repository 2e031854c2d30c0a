"""Crash Lightning after each kind of save by `ModelCheckpoint`, and resume it."""

import itertools
from unittest import TestCase

import lightning
import pytest
import tiny
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader
from with_lightning import make_trainer

import runtime
from runtime.integrations.lightning import RuntimeLightningCallback

FOLDER_NUMBERS = itertools.count()


class NoisyRows:
    """Gives two ranks four batches of one row each."""

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return index + torch.rand(1)


class Recorder(lightning.LightningModule):
    def __init__(self, crash_step, dropout):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(1, 8), torch.nn.Dropout(dropout))
        self.crash_step = crash_step
        self.batches = []

    def training_step(self, batch, index):
        if self.global_step == self.crash_step:
            raise ZeroDivisionError
        loss = self.layers(batch).square().mean()
        self.batches.append((self.current_epoch, index, batch.item(), loss.item()))
        return loss

    def validation_step(self, batch, index):
        self.layers(batch)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]


def make_plain_loader():
    return DataLoader(NoisyRows(), shuffle=True, num_workers=1)


def make_stateful_loader():
    return StatefulDataLoader(NoisyRows(), sampler=DistributedSampler(NoisyRows()))


def fit(folder, crash_step=None, *, make_loader=None, every=None, **options):
    """Return what was trained."""
    torch.manual_seed(0)
    module = Recorder(crash_step, dropout=0.5)
    callbacks = [
        ModelCheckpoint(folder, save_last=True, every_n_train_steps=every),
        RuntimeLightningCallback(save_generators=True),
    ]
    options = {"max_epochs": 4, "accumulate_grad_batches": 1} | options
    if make_loader is None:
        loader = runtime.data.loader(NoisyRows(), batch_size=1, shuffle=True)
    else:
        loader = make_loader()
    trainer = make_trainer(callbacks=callbacks, **options)
    trainer.fit(module, loader, DataLoader(torch.ones(2, 1)), ckpt_path="last")
    return module.batches


def crash_and_resume(crash_steps, **options):
    folder = f"crashed-{next(FOLDER_NUMBERS)}"
    for step in crash_steps:
        with pytest.raises(ZeroDivisionError):
            fit(folder, step, **options)
    return fit(folder, **options)


def check_exact(crash_steps, resumed_step, **options):
    """Check a run that ends with its last epoch, and one that also has `max_steps`."""
    undisturbed = crash_and_resume([], **options)
    for limit in ({}, {"max_steps": 15}):
        with TestCase().assertNoLogs(tiny.LOGGER):
            resumed = crash_and_resume(crash_steps, **options | limit)
        expected = undisturbed[resumed_step : limit.get("max_steps")]
        assert resumed == expected, (options | limit, resumed, expected)


def check_crashes():
    check_exact([5, 9], 8)
    check_exact([5, 9], 8, limit_val_batches=0)
    check_exact([5, 9], 8, limit_val_batches=0, every=4)
    check_exact([5, 11], 10, val_check_interval=2)
    check_exact([3, 7], 6, limit_train_batches=2)
    check_exact([3, 5], 3, limit_train_batches=3)
    check_exact([9], 8, make_loader=make_plain_loader)
    check_exact([7], 6, make_loader=make_stateful_loader, val_check_interval=2)

    # A finished run gets more steps.
    fit("extended", max_steps=6, limit_val_batches=0)
    extended = fit("extended", max_steps=15, limit_val_batches=0)
    assert extended == crash_and_resume([], max_steps=15, limit_val_batches=0)[6:]
