"""Provide a job in this process whose workers send and receive weights."""

from contextlib import ExitStack

import pytest

from runtime import WeightReceiver, WeightSender
from runtime.base.logs import warn_once
from runtime.weights.process_groups import side_group
from tests.unit.control.threaded_job import ThreadedJob, wait_until


class WeightsJob(ThreadedJob):
    """The role `near` maps the trainers' copies, and `far` fetches by gloo. Tests are trainer-0."""

    def __init__(self):
        super().__init__(trainer=2, near=2, far=2)
        self.cleanups = ExitStack()

    def open_sender(self, worker, tensors, name="policy", **options):
        sender = self[worker].run(WeightSender, name, tensors, **options)
        # In a real job, the server and the copy last until their process ends.
        self.cleanups.callback(sender._publisher._free_copy)
        self.cleanups.callback(sender._publisher.server.close)
        return sender

    def open_receiver(self, worker, tensors=None, name="policy", **options):
        receiver = self[worker].run(WeightReceiver, name, tensors, **options)
        self.cleanups.callback(receiver._state.close)
        return receiver


@pytest.fixture
def job(monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    warn_once.cache_clear()
    with WeightsJob() as job:
        with job.cleanups:
            yield job
        wait_until(lambda: not side_group._running_groups)
