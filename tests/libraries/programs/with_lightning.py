"""Train with Lightning. Of the runtime, only the loader is here: it can resume within an epoch."""

import os

import lightning
import torch

import runtime

RANKS = int(os.environ.get("WORLD_SIZE", "1"))
# An epoch has three optimizer steps of two batches each.
ROWS = 12 * RANKS


class Regression(lightning.LightningModule):
    def __init__(self, learning_rate=0.05):
        super().__init__()
        self.save_hyperparameters()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(2, 2)

    def compute_loss(self, numbers):
        inputs = torch.stack([numbers.sin(), numbers.cos()], dim=1)
        return (self.layer(inputs) - inputs).square().mean()

    def training_step(self, batch):
        loss = self.compute_loss(batch)
        self.log("loss", loss)
        return loss

    def validation_step(self, batch):
        self.log("val_loss", self.compute_loss(batch), batch_size=len(batch), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=self.hparams.learning_rate)
        each_step = torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 5], gamma=0.9)
        each_epoch = torch.optim.lr_scheduler.StepLR(optimizer, 1, gamma=0.8)
        return [optimizer], [{"scheduler": each_step, "interval": "step"}, each_epoch]


def make_trainer(**options):
    settings = {
        "accelerator": "cpu",
        "devices": RANKS,
        "strategy": "ddp" if RANKS > 1 else "auto",
        "max_epochs": 3,
        "accumulate_grad_batches": 2,
        "log_every_n_steps": 1,
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    return lightning.Trainer(**settings | options)


def fit(trainer, module=None, ckpt_path=None):
    module = module or Regression()
    training = runtime.data.loader(range(ROWS), batch_size=2, shuffle=True)
    # Rank 0 has a batch more than the others.
    own_batches = 4 if trainer.is_global_zero else 3
    validation = torch.arange(2 * own_batches).reshape(-1, 2)
    trainer.fit(module, training, validation, ckpt_path=ckpt_path)
    return module
