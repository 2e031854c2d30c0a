"""Train with Lightning as the manual shows it, with pauses for the test to look."""

import lightning
import pausing
import tiny
from lightning.pytorch.callbacks import ModelCheckpoint
from with_lightning import fit, make_trainer

from runtime.integrations.lightning import RuntimeCheckpointIO, RuntimeLightningCallback


class Pauses(lightning.Callback):
    def __init__(self):
        self.steps = set()

    def on_train_batch_start(self, trainer, *_):
        self.steps.add(trainer.global_step + 1)

    def on_validation_batch_start(self, trainer, *_):
        if trainer.global_step == 6:
            pausing.pause_until_signalled()

    def on_save_checkpoint(self, trainer, *_):
        if trainer.global_step == 7:
            pausing.pause_until_released()


def train():
    pauses = Pauses()
    trainer = make_trainer(
        callbacks=[pauses, ModelCheckpoint("out", save_last=True), RuntimeLightningCallback()],
        plugins=[RuntimeCheckpointIO()],
    )
    module = fit(trainer, ckpt_path="last")
    return {"steps": sorted(pauses.steps), "weights": tiny.hash_weights(module)}
