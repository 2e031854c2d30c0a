"""A job on threads whose roles share a `TensorGroup`."""

import pytest
import torch

from runtime import TensorGroup
from runtime.weights import tensor_group
from runtime.weights.process_groups import side_group
from tests.unit.control.threaded_job import WAIT_S, ThreadedJob, wait_until

ROLES = ["teacher", "student"]
TEACHER, FIRST, SECOND = WORKERS = ["teacher-0", "student-0", "student-1"]


class GroupJob(ThreadedJob):
    """A job whose workers each have their end of one group. Tests are the teacher."""

    def __init__(self):
        super().__init__(teacher=1, student=2)
        self.groups = {}

    def open_group(self, name):
        if name in self.groups:
            self.groups[name].close()
        self.groups[name] = self[name].run(TensorGroup, "logits", ROLES)

    def start(self, name, method, *args, **options):
        return self[name].start(getattr(self.groups[name], method), *args, **options)

    def check_broadcast(self, source=TEACHER):
        calls = []
        for name in WORKERS:
            tensor = torch.arange(20.0) if name == source else torch.zeros(20)
            calls.append(self.start(name, "broadcast", tensor, source))
        for call in calls:
            assert call.result(WAIT_S).tolist() == list(range(20))


@pytest.fixture
def job(monkeypatch):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    monkeypatch.setattr(tensor_group, "_ROUND_BYTES", 16)
    with GroupJob() as job:
        for name in WORKERS:
            job.open_group(name)
        yield job
        for group in job.groups.values():
            group.close()
        wait_until(lambda: not side_group._running_groups)
