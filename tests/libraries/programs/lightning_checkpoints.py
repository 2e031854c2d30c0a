"""Use `RuntimeCheckpointIO` with `ModelCheckpoint`, in one process that is no part of a job."""

import os
from pathlib import Path

import pytest
import tiny
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from with_lightning import Regression, fit, make_trainer

import runtime
from runtime.integrations.lightning import RuntimeCheckpointIO


def fit_and_save(folder, plugins, ckpt_path=None, **options):
    saving = ModelCheckpoint(folder, "{step}", monitor="val_loss", save_top_k=2, save_last=True)
    trainer = make_trainer(callbacks=[saving], plugins=plugins, **options)
    return trainer, tiny.hash_weights(fit(trainer, ckpt_path=ckpt_path))


def check_checkpoints():
    check_against_torchs_files()
    check_replacing()
    check_links()
    check_refusals()


def check_against_torchs_files():
    _, expected = fit_and_save("files", [])
    trainer, _ = fit_and_save("folders", [RuntimeCheckpointIO()])
    names = ["last.ckpt", "step=6.ckpt", "step=9.ckpt"]
    assert sorted(os.listdir("files")) == sorted(os.listdir("folders")) == names
    assert runtime.CheckpointManager("folders/last.ckpt").list_checkpoints_sync() == [9]

    best = Regression()
    trainer.validate(best, torch.ones(1, 2), ckpt_path="best", verbose=False)
    assert tiny.hash_weights(best) == expected
    for older in ("folders/step=6.ckpt", "files/step=6.ckpt"):
        assert fit_and_save("resumed", [RuntimeCheckpointIO()], older)[1] == expected

    # A run that has begun with files keeps its `last.ckpt` as one.
    fit_and_save("files", [RuntimeCheckpointIO()], "last", max_epochs=4)
    assert torch.load("files/last.ckpt")["global_step"] == 12


def check_replacing():
    storage = RuntimeCheckpointIO()
    storage.save_checkpoint({"global_step": 9}, "one.ckpt")
    storage.save_checkpoint({"global_step": 2}, "one.ckpt")
    assert storage.load_checkpoint("one.ckpt") == {"global_step": 2}

    # A save that fails costs no older checkpoint. Here a folder is in the way of its manifest.
    Path("two.ckpt", "checkpoint-2.manifest.json", "in-the-way").mkdir(parents=True)
    storage.save_checkpoint({"global_step": 2}, "two.ckpt")
    storage.remove_checkpoint("one.ckpt")
    with pytest.raises(runtime.CheckpointError):
        storage.teardown()
    assert storage.load_checkpoint("one.ckpt") == {"global_step": 2}


def check_links():
    storage = RuntimeCheckpointIO()
    storage.save_checkpoint({"global_step": 1}, "best.ckpt")
    storage.teardown()
    for slash in ("", "/"):
        os.symlink("best.ckpt", "link.ckpt")
        storage.remove_checkpoint(f"link.ckpt{slash}")
        assert not os.path.lexists("link.ckpt")

        os.symlink("best.ckpt", "link.ckpt")
        storage.save_checkpoint({"global_step": 2}, f"link.ckpt{slash}")
        storage.remove_checkpoint("link.ckpt")
        assert storage.load_checkpoint("best.ckpt") == {"global_step": 1}
        storage.teardown()


def check_refusals():
    storage = RuntimeCheckpointIO()
    Path("cut-off.ckpt").mkdir()
    with pytest.raises(FileNotFoundError, match="holds no whole checkpoint"):
        storage.load_checkpoint("cut-off.ckpt")
    with pytest.raises(runtime.MisuseError, match="writes to folders"):
        storage.save_checkpoint({"global_step": 1}, "memory://last.ckpt")
    with pytest.raises(runtime.RuntimeFault, match="hyper_parameters"):
        storage.save_checkpoint({"global_step": 1, "hyper_parameters": {"a": object()}}, "a.ckpt")
    assert not os.path.exists("a.ckpt")
