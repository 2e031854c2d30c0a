"""Stop Lightning at each kind of moment, by a signal to one rank, and resume it."""

import functools
import signal
from unittest import TestCase

import lightning
import pytest
import tiny
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint, WeightAveraging
from lightning.pytorch.strategies import ModelParallelStrategy
from torch.distributed.fsdp import fully_shard
from with_lightning import ROWS, Regression, fit, make_trainer

import runtime
from runtime.integrations.lightning import RuntimeCheckpointIO, RuntimeLightningCallback


class SignalAt(lightning.Callback):
    """Signals the last rank in one event of one step."""

    def __init__(self, event, step):
        def signal_at_step(trainer, *_):
            if trainer.global_step == step:
                tiny.signal_last_rank()

        setattr(self, event, signal_at_step)


class ValidationLosses(lightning.Callback):
    def __init__(self):
        self.by_step = {}

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            self.by_step[trainer.global_step] = trainer.callback_metrics["val_loss"].item()


class ShardedRegression(Regression):
    def configure_model(self):
        fully_shard(self.layer, mesh=self.device_mesh["data_parallel"])


class RegressionWithPlateau(Regression):
    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.learning_rate)
        # The loss falls, so with "max" the rate is halved in each epoch but the first.
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, patience=0)
        return [optimizer], [{"scheduler": plateau, "monitor": "val_loss"}]


class RegressionWithDropout(Regression):
    def compute_loss(self, numbers):
        return super().compute_loss(torch.dropout(numbers.float(), 0.5, self.training))


def make_stoppable_trainer(folder, *callbacks, save_last=True, **options):
    saving = ModelCheckpoint(folder, monitor="val_loss", save_top_k=2, save_last=save_last)
    ours = RuntimeLightningCallback()
    return make_trainer(callbacks=[*callbacks, saving, ours], **options)


def stop(trainer, module=None):
    with pytest.raises(SystemExit) as stopped:
        fit(trainer, module, ckpt_path="last")
    assert stopped.value.code == 143
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    return trainer.global_step


@functools.cache
def fit_without_stop(**options):
    """Return the weights and the validation losses that a resumed run must have."""
    losses = ValidationLosses()
    folder = "-".join(["whole", *(f"{name}={value}" for name, value in options.items())])
    module = fit(make_stoppable_trainer(folder, losses, **options))
    return tiny.hash_weights(module), losses.by_step


def check_resume(name, event, step, saved_step, plugins=None, **options):
    expected_weights, expected_losses = fit_without_stop(**options)
    options["plugins"] = plugins
    assert stop(make_stoppable_trainer(name, SignalAt(event, step), **options)) == saved_step, name

    losses = ValidationLosses()
    with TestCase().assertNoLogs(tiny.LOGGER):
        resumed = fit(make_stoppable_trainer(name, losses, **options), ckpt_path="last")
    assert tiny.hash_weights(resumed) == expected_weights, name
    # No validation may be made of a part of its batches, and none of a later step may be missing.
    assert losses.by_step.items() <= expected_losses.items(), name
    later_steps = {each for each in expected_losses if each > saved_step}
    assert later_steps <= losses.by_step.keys(), name


def check_repeated_stops_with_plateau():
    """Stop at the ends of two epochs in a row, and then within an epoch."""

    def make(folder, *callbacks):
        early_stopping = EarlyStopping("val_loss", patience=9)
        return make_stoppable_trainer(folder, *callbacks, early_stopping, max_epochs=4)

    expected = fit(make("steered-whole"), RegressionWithPlateau())
    for saved_step in (3, 6, 7):
        trainer = make("steered", SignalAt("on_train_batch_start", saved_step - 1))
        assert stop(trainer, RegressionWithPlateau()) == saved_step
    with TestCase().assertNoLogs(tiny.LOGGER):
        resumed = fit(make("steered"), RegressionWithPlateau(), ckpt_path="last")
    assert tiny.hash_weights(resumed) == tiny.hash_weights(expected)


def check_dropout_and_averaged_weights():
    """Stop in a validation, for which Lightning puts the average into the model."""

    def make(folder, *callbacks):
        return make_stoppable_trainer(folder, *callbacks, WeightAveraging(), max_epochs=2)

    expected = fit(make("dropout-whole"), RegressionWithDropout())
    stop(make("dropout", SignalAt("on_validation_batch_start", 3)), RegressionWithDropout())
    with TestCase().assertNoLogs(tiny.LOGGER):
        resumed = fit(make("dropout"), RegressionWithDropout(), ckpt_path="last")
    assert tiny.hash_weights(resumed) == tiny.hash_weights(expected)


def check_dropout_after_a_stop_at_an_epochs_end():
    """Validate with a plain DataLoader, which draws a seed whenever Lightning resets it."""

    def fit_with_dropout(folder, *callbacks):
        trainer = make_stoppable_trainer(folder, *callbacks, max_epochs=2)
        module = RegressionWithDropout()
        training = runtime.data.loader(range(ROWS), batch_size=2)
        validation = torch.utils.data.DataLoader(range(4), batch_size=2)
        trainer.fit(module, training, validation, ckpt_path="last")
        return tiny.hash_weights(module)

    expected = fit_with_dropout("seeds-whole")
    with pytest.raises(SystemExit):
        fit_with_dropout("seeds", SignalAt("on_train_batch_start", 2))
    assert fit_with_dropout("seeds") == expected


def check_stops():
    limits = {"epochs": {}, "steps": {"max_epochs": -1, "max_steps": 8}}
    for name, limit in limits.items():
        check_resume(f"{name}-accumulating", "on_train_batch_start", 3, saved_step=4, **limit)
        check_resume(f"{name}-epoch-end", "on_train_batch_start", 2, saved_step=3, **limit)
        check_resume(f"{name}-validating", "on_validation_batch_start", 3, saved_step=4, **limit)
        check_resume(f"{name}-saving", "on_save_checkpoint", 3, saved_step=4, **limit)
        no_validation = limit | {"limit_val_batches": 0, "save_last": False}
        check_resume(f"{name}-no-validation", "on_train_batch_start", 2, 3, **no_validation)
    check_resume("last-step", "on_train_batch_start", 8, saved_step=9)
    check_resume("within-epoch", "on_train_batch_start", 1, 2, val_check_interval=2)
    # This validation comes between two batches of one step, whose gradients no checkpoint holds.
    check_resume("within-step", "on_validation_batch_start", 1, 2, val_check_interval=3)
    ours = {"plugins": [RuntimeCheckpointIO()], "save_last": "link"}
    check_resume("our-format", "on_train_batch_start", 4, saved_step=5, **ours)
    check_dropout_and_averaged_weights()
    check_dropout_after_a_stop_at_an_epochs_end()

    with pytest.raises(runtime.MisuseError, match="add ModelCheckpoint"):
        fit(make_trainer(callbacks=[RuntimeLightningCallback()], enable_checkpointing=False))


def check_sharded_model():
    def make(folder, *callbacks, **options):
        strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
        # Under FSDP2, each rank must do each forward pass.
        options |= {"strategy": strategy, "limit_val_batches": 3}
        return make_stoppable_trainer(folder, *callbacks, **options)

    expected = fit(make("sharded-whole"), ShardedRegression())
    assert stop(make("sharded", SignalAt("on_train_batch_start", 3)), ShardedRegression()) == 4
    resumed = fit(make("sharded"), ShardedRegression(), ckpt_path="last")
    assert tiny.hash_weights(resumed) == tiny.hash_weights(expected)

    with pytest.raises(runtime.MisuseError, match="ModelParallelStrategy reads checkpoints only"):
        fit(make("sharded-ours", plugins=[RuntimeCheckpointIO()]), ShardedRegression())
