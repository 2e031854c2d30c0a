"""Train and predict with callbacks from old pickles, and check what they would tell a job."""

import pickle
from contextlib import contextmanager
from unittest import mock

import tiny
import torch
import with_lightning
import with_transformers
from lightning.pytorch.callbacks import ModelCheckpoint

from runtime.integrations import training
from runtime.integrations.lightning import RuntimeLightningCallback
from runtime.integrations.transformers import RuntimeTrainerCallback

PHASE_TIMEOUT_S = 60
OLD_TRAINER_ATTRIBUTES = ["_phase", "_stop_signal", "_may_stop"]
OLD_LIGHTNING_ATTRIBUTES = [
    "_phase",
    "_stop_signal",
    "_handler_before_lightning",
    "_is_training",
    "_is_stopping",
    "_step_before_batch",
    "_reported_metrics",
]
ONE_EVALUATION = [("begin", "evaluation", PHASE_TIMEOUT_S), ("end", "evaluation")]


class RecordingWorker:
    """Keeps the phases and the last report, since torchrun's ranks are no workers of a job."""

    def __init__(self):
        self.phases = []
        self.last_report = None

    @contextmanager
    def phase(self, name, timeout):
        self.phases.append(("begin", name, timeout))
        yield
        self.phases.append(("end", name))

    def report(self, step, **metrics):
        self.last_report = (step, metrics)


class RegressionWithTest(with_lightning.Regression):
    def test_step(self, batch):
        self.log("test_loss", 0.5, batch_size=len(batch), sync_dist=True)

    def forward(self, batch):
        return self.layer(batch)


@contextmanager
def record():
    worker = RecordingWorker()
    with mock.patch.object(training, "find_worker", return_value=worker):
        yield worker


def load_old_pickle(callback_class, old_attributes):
    """Return a callback from a pickle that has only the attributes of its first release."""
    callback = callback_class(phase_timeout=PHASE_TIMEOUT_S)
    callback.__dict__ = {name: getattr(callback, name) for name in old_attributes}
    return pickle.loads(pickle.dumps(callback))


def check_trainer():
    callback = load_old_pickle(RuntimeTrainerCallback, OLD_TRAINER_ATTRIBUTES)
    trainer = with_transformers.make_trainer("out", callbacks=[callback], max_steps=1)
    with record() as worker:
        trainer.train()
    step, metrics = worker.last_report
    assert step == 1
    assert metrics["train_loss"] > 0

    with record() as worker:
        trainer.predict(tiny.make_rows(8))
    assert worker.phases == ONE_EVALUATION


def check_lightning():
    callback = load_old_pickle(RuntimeLightningCallback, OLD_LIGHTNING_ATTRIBUTES)
    no_saves = ModelCheckpoint("out", save_top_k=0)
    trainer = with_lightning.make_trainer(callbacks=[no_saves, callback], max_epochs=1)
    module = with_lightning.fit(trainer, RegressionWithTest())
    batches = torch.utils.data.DataLoader(torch.ones(8, 2), batch_size=2)

    with record() as worker:
        trainer.test(module, batches, verbose=False)
    assert worker.phases == ONE_EVALUATION
    assert worker.last_report == (3, {"test_loss": 0.5})

    with record() as worker:
        trainer.predict(module, batches)
    assert worker.phases == ONE_EVALUATION
