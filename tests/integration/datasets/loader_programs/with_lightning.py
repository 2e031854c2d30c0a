"""Loaders under Lightning, which starts 2 ranks itself. The program makes its own assertions."""

import os
from itertools import chain
from pathlib import Path

import tests.support.without_torchao  # noqa: F401

# isort: split
import lightning
import pytest
import torch
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from runtime import DatasetRegistry, MisuseError, ShardedDataset
from runtime.data import loader

ALL = list(range(27))
STEPS = 4


def gather(batches):
    """Return the numbers in the batches of all ranks, sorted."""
    by_rank = [None] * dist.get_world_size()
    dist.all_gather_object(by_rank, list(chain(*batches)))
    return sorted(chain(*by_rank))


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter(torch.ones(()))
        self.seen = []
        self.validations = []

    def training_step(self, batch):
        self.seen.append(batch.tolist())
        return (self.weight * batch).mean()

    def on_validation_start(self):
        self.validations.append([])

    def validation_step(self, batch):
        self.validations[-1].append(batch.tolist())

    def predict_step(self, batch):
        return batch.tolist()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def make_trainer(callbacks=(), devices=2, strategy="ddp", **options):
    return lightning.Trainer(
        accelerator="cpu",
        devices=devices,
        strategy=strategy,
        max_epochs=3,
        callbacks=list(callbacks),
        enable_checkpointing=bool(callbacks),
        enable_progress_bar=False,
        enable_model_summary=False,
        logger=False,
        **options,
    )


def fit(callbacks=(), checkpoint=None, workers=0, **options):
    # The first time, these are made before there is a second rank.
    training = loader(ALL, 4, shuffle=True, num_workers=workers)
    validation = loader(ALL, 4)
    model = Model()
    make_trainer(callbacks, **options).fit(model, training, validation, ckpt_path=checkpoint)
    return model


def check_read_ahead_is_refused():
    """In dynamic mode, Lightning asks for a batch before the last one has had its step."""
    path = Path("rows.jsonl")
    path.write_text("".join(f"{number}\n" for number in ALL))
    DatasetRegistry().register("rows", path, "jsonl", shard_size=8)
    batches = loader(ShardedDataset("rows", mode="dynamic"), 4)
    with pytest.raises(MisuseError, match="Lightning reads ahead"):
        make_trainer(devices=1, strategy="auto").validate(Model(), batches)


def main():
    # Check dynamic mode before Lightning starts rank 1, since several ranks would need a job.
    if "LOCAL_RANK" not in os.environ:
        check_read_ahead_is_refused()

    each_step = ModelCheckpoint("steps", "{step}", save_top_k=-1, every_n_train_steps=1)
    each_epoch = ModelCheckpoint("epochs", "{step}", save_top_k=-1)
    model = fit([each_step, each_epoch], workers=1)
    seen = model.seen
    epochs = [seen[first : first + STEPS] for first in range(0, len(seen), STEPS)]
    assert list(map(gather, epochs)) == [ALL] * 3
    assert epochs[0] != epochs[1] != epochs[2]

    sanity_check, *validations = model.validations
    assert len(sanity_check) == 2
    assert list(map(gather, validations)) == [ALL] * 3

    for folder, step in [("epochs", 4), ("epochs", 8), ("steps", 2), ("steps", 4), ("steps", 7)]:
        resumed = fit(checkpoint=f"{folder}/step={step}.ckpt")
        assert resumed.seen == seen[step:], (folder, step, resumed.seen, seen)

    # Each short epoch begins anew, and each of several validations in an epoch is whole.
    model = fit(limit_train_batches=2, val_check_interval=1)
    assert model.seen == [batch for epoch in epochs for batch in epoch[:2]]
    assert list(map(gather, model.validations[1:])) == [ALL] * 6

    assert fit(limit_train_batches=1).seen == [epoch[0] for epoch in epochs]

    assert gather(make_trainer().predict(Model(), DataLoader(ShardedDataset(ALL), 4))) == ALL
    # Rank 0 reports for both, and Lightning does not pass on the exit code of rank 1.
    dist.barrier()
    print("all checks have passed")


if __name__ == "__main__":
    main()
