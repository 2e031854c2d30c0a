"""Loaders under Lightning, which starts 2 ranks itself. The program makes its own assertions."""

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


def make_trainer(callbacks=(), **options):
    return lightning.Trainer(
        accelerator="cpu",
        devices=2,
        strategy="ddp",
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
    path = Path(f"rows-{dist.get_rank()}.jsonl")
    path.write_text("".join(f"{number}\n" for number in ALL))
    DatasetRegistry().register("rows", path, "jsonl", shard_size=8)
    batches = loader(ShardedDataset("rows", mode="dynamic", alone=True), 4)
    with pytest.raises(MisuseError, match="Lightning reads ahead"):
        make_trainer().validate(Model(), batches)


def main():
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

    # Short epochs go on in the data, and each of several validations in an epoch is whole.
    model = fit(limit_train_batches=2, val_check_interval=1)
    assert model.seen == epochs[0] + epochs[2][:2]
    assert list(map(gather, model.validations[1:])) == [ALL] * 6

    assert fit(limit_train_batches=1).seen == epochs[0][:3]

    assert gather(make_trainer().predict(Model(), DataLoader(ShardedDataset(ALL), 4))) == ALL
    check_read_ahead_is_refused()
    print("all checks have passed")


if __name__ == "__main__":
    main()
