"""Take private names away from accelerate, transformers, Lightning, OmegaConf and tensordict."""

import io
import sys
from pathlib import Path

import tests.support.without_torchao  # noqa: F401

# isort: split
import accelerate
import lightning
import omegaconf
import pytest
import tensordict
import torch
import transformers
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

import runtime.data
from runtime.datasets.accelerate import accelerating
from runtime.errors import RuntimeFault
from runtime.integrations import lightning as lightning_integration
from runtime.integrations import transformers as transformers_integration
from runtime.plan import by_value
from runtime.plan.code import resolvers, tensorclasses
from tests.support.changed_names import collect_off_warnings, expect_off

FOLDER = Path(sys.argv[1])
SAMPLES = [{"x": torch.ones(1)} for _ in range(4)]


def expect_refusal(library, name):
    return pytest.raises(RuntimeFault, match=rf"refused, because {library} \S+ has no \S*{name}")


def send(value):
    by_value.Pickler(io.BytesIO()).dump(value)


def check_omegaconf(patch):
    config = omegaconf.OmegaConf.create({"size": "${double:2}", "inner": {"list": [1, None]}})
    with collect_off_warnings(resolvers) as warnings:
        send(config)
    assert warnings == []
    patch.delattr(omegaconf.basecontainer.BaseContainer, "_resolvers")
    with expect_off("BaseContainer._resolvers", resolvers):
        send(config)


def check_tensordict(patch):
    @tensordict.tensorclass
    class Batch:
        x: torch.Tensor

    send(Batch)
    with collect_off_warnings(tensorclasses):
        patch.delattr(tensorclasses._make_empty_tensorclass(), "_autocast")
        with expect_refusal("tensordict", "_autocast"):
            send(Batch)


def check_accelerate(patch):
    def prepare():
        loader = runtime.data.loader(SAMPLES, batch_size=2)
        return accelerate.data_loader.prepare_data_loader(loader)

    accelerate.PartialState(cpu=True)
    assert len(list(prepare())) == 2
    patch.delattr(accelerate.state.GradientState, "_add_dataloader")
    with expect_refusal("accelerate", "_add_dataloader"):
        prepare()


def check_accelerate_without_its_function(patch):
    patch.delattr(accelerate.data_loader, "prepare_data_loader")
    patch.setattr(accelerate.utils, "gather", accelerate.utils.gather.__wrapped__)
    with expect_off("prepare_data_loader", accelerating):
        accelerating.wrap_accelerate()
    dataset = runtime.ShardedDataset(SAMPLES)
    with expect_refusal("accelerate", "prepare_data_loader"):
        list(accelerate.data_loader.IterableDatasetShard(dataset))


class TrainerModel(torch.nn.Linear):
    def forward(self, x, return_loss=True):
        return {"loss": super().forward(x).sum()}


def check_transformers(patch):
    arguments = transformers.TrainingArguments(str(FOLDER / "trainer"), use_cpu=True, report_to=[])
    trainer = transformers.Trainer(TrainerModel(1, 1), arguments, train_dataset=SAMPLES)
    patch.delattr(transformers.Trainer, "_load_from_checkpoint")
    trainer.add_callback(transformers_integration.RuntimeTrainerCallback(hold_steps=1))
    with expect_refusal("transformers", "_load_from_checkpoint"):
        trainer.train()


class PlateauModel(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1, 1)

    def training_step(self, batch):
        loss = self.layer(batch["x"]).sum()
        self.log("loss", loss)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters())
        scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
        return {"optimizer": optimizer, "lr_scheduler": scheduler, "monitor": "loss"}


def rename_attribute(patch, kind, name):
    """Make `kind` lack an attribute for all but Lightning's own code, as after a renaming."""

    def get(instance):
        if not sys._getframe(1).f_globals["__name__"].startswith("lightning."):
            raise AttributeError(name)
        return vars(instance)["renamed"]

    def set_value(instance, value):
        assert sys._getframe(1).f_globals["__name__"].startswith("lightning.")
        vars(instance)["renamed"] = value

    patch.setattr(kind, name, property(get, set_value), raising=False)


def check_lightning(patch):
    def fit(epochs, resume_from=None):
        trainer = lightning.Trainer(
            accelerator="cpu",
            max_epochs=epochs,
            logger=False,
            enable_progress_bar=False,
            enable_model_summary=False,
            callbacks=[
                ModelCheckpoint(FOLDER / "lightning", save_last=True),
                lightning_integration.RuntimeLightningCallback(),
            ],
        )
        trainer.fit(PlateauModel(), DataLoader(SAMPLES), ckpt_path=resume_from)
        return trainer

    with collect_off_warnings(lightning_integration) as warnings:
        fit(1)
        trainer = fit(2, resume_from="last")
    assert warnings == []

    rename_attribute(patch, type(trainer.fit_loop), "_restarting")
    with expect_refusal("lightning", "_restarting"):
        fit(3, resume_from="last")

    rename_attribute(patch, type(trainer._signal_connector), "received_sigterm")
    with expect_off("saving on SIGTERM", lightning_integration):
        assert fit(1).global_step == len(SAMPLES)


for check in (
    check_omegaconf,
    check_tensordict,
    check_accelerate,
    check_accelerate_without_its_function,
    check_transformers,
    check_lightning,
):
    with pytest.MonkeyPatch.context() as monkeypatch:
        check(monkeypatch)
