"""An engine with a small model, and weights for that model."""

import torch

from tests.unit.control.threaded_job import WAIT_S


def make_weights(version):
    return {"w": torch.arange(6.0) + version}


class Engine:
    """A worker with a small model and its receiver."""

    def __init__(self, job, name, **options):
        self.worker = job[name]
        self.tensors = make_weights(-1)
        self.receiver = job.open_receiver(name, self.tensors, **options)

    def update(self, **options):
        """Update, and return the version after checking that the model has its values."""
        version = self.worker.run(self.receiver.update, **options)
        assert self.receiver.version == version
        assert self.tensors["w"].equal(make_weights(version)["w"])
        return version

    def start_update(self):
        return self.worker.start(self.update)


def update_together(engines):
    updates = [engine.start_update() for engine in engines]
    return [each.exception(WAIT_S) or each.result() for each in updates]
