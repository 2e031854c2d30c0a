"""Send rounds through the NCCL helper's protocol. The helper is a thread, and NCCL a recorder."""

import socket
from types import SimpleNamespace

import pytest
import torch

from runtime.base.concurrency.threads import run_on_thread
from runtime.weights.process_groups import helper_backend, nccl_helper
from runtime.weights.process_groups.group_backend import TensorMessage
from runtime.weights.process_groups.helper_messages import HelperConnection
from runtime.weights.process_groups.nccl_backend import UNIQUE_ID_KEY


@pytest.fixture
def events():
    return []


@pytest.fixture
def backend(monkeypatch, events):
    """Provide a connected backend, and check afterwards that its helper has cleaned up."""

    class RecordingNccl:
        def __init__(self, store, rank, size, timeout_s, device, worker_address):
            assert (rank, size, timeout_s, worker_address) == (1, 3, 9.0, "ipc://worker")
            self._store = store

        def connect(self):
            assert self._store.get(UNIQUE_ID_KEY) == b"group"

        def post(self, messages, ready):
            if any(message.rank > 2 or not message.is_send for message in messages):
                raise ValueError("no such link")
            return [(message.rank, message.tensor.tolist()) for message in messages]

        def wait(self, posted):
            events.append(posted)

        def abort(self):
            events.append("abort")

        def destroy(self):
            events.append("destroy")

    def hand_over(end, gpu):
        group = nccl_helper._HelperGroup(HelperConnection(end.dup()))
        helpers.append(run_on_thread("helper", group.run))

    helpers = []
    stream = SimpleNamespace(record_event=lambda: None)
    monkeypatch.setattr(helper_backend.helper, "hand_over", hand_over)
    monkeypatch.setattr(nccl_helper, "NcclBackend", RecordingNccl)
    monkeypatch.setattr(nccl_helper, "_find_gpu", torch.device)
    monkeypatch.setattr(nccl_helper.MemoryPin, "try_once", lambda *_: None)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "current_stream", lambda device: stream)

    store = {UNIQUE_ID_KEY: b"group"}
    backend = helper_backend.HelperBackend(store, 1, 3, 9.0, "cpu", "ipc://worker")
    backend.connect()
    yield backend
    backend.abort()
    helpers[0].result(30)
    backend.destroy()
    assert events[-2:] == ["abort", "destroy"]


def make_message(rank, values):
    return TensorMessage(rank, torch.tensor(values, dtype=torch.uint8), is_send=True)


def test_rounds_arrive_whole_in_memory_that_grows_by_powers_of_two(backend, events):
    for length, capacity in [(3, 4), (1, 4), (4, 8)]:
        parts = [(2, list(range(length))), (1, [length])]
        backend.post([make_message(*part) for part in parts], None)
        assert events[-2:] == parts
        assert len(backend._memory) == capacity


def test_a_failure_of_the_helper_is_raised_and_an_aborted_group_sends_nothing(backend):
    with pytest.raises(RuntimeError, match=r"^no such link$"):
        backend.post([make_message(3, [1])], None)
    backend.abort()
    with pytest.raises(RuntimeError, match="was aborted"):
        backend.post([make_message(1, [1])], None)


@pytest.mark.parametrize(
    ("grows_until_s", "started_at_s", "waits_until_s"),
    [(95, 100, 100), (45, 200, 80), (999, 999, 310)],
)
def test_a_start_is_awaited_while_it_makes_progress_but_not_for_ever(
    monkeypatch, grows_until_s, started_at_s, waits_until_s
):
    now = 0
    process = SimpleNamespace(
        cpu_times=lambda: SimpleNamespace(user=0.0),
        memory_info=lambda: SimpleNamespace(rss=min(now, grows_until_s)),
    )
    monkeypatch.setattr(helper_backend, "time", SimpleNamespace(monotonic=lambda: now))
    monkeypatch.setattr(helper_backend.psutil, "Process", lambda pid: process)
    helper = helper_backend._NcclHelperProcess()
    helper._process = SimpleNamespace(pid=1, poll=lambda: None)
    helper._lifeline, helpers_end = socket.socketpair()

    with helper._lifeline, helpers_end:
        while helper.is_starting("gpu", stall_timeout_s=30, wait_s=0):
            now += 10
            if now == started_at_s:
                helpers_end.send(b"started")
    assert now == waits_until_s
