"""Which calls NCCL gets, when, and on which streams."""

from collections import defaultdict
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from runtime.base.concurrency.threads import run_on_thread
from runtime.weights.process_groups import link_checks, nccl_backend, nccl_library
from runtime.weights.process_groups.group_backend import TensorMessage

MESSAGES = [TensorMessage(2, torch.ones(1), is_send=True)]


class RecordingNccl:
    """Takes the place of the communicators and their events, and notes the calls."""

    def __init__(self):
        self.calls = []
        self.streams = []
        self.on_post = lambda: None
        self.error = None
        self.has_gpu_finished = True

    def create_stream(self, device):
        number = len(self.streams)
        self.streams.append(SimpleNamespace(number=number, wait_event=self.calls.append))
        return self.streams[-1]

    def post(self, messages, stream):
        self.calls.append([message.rank for message in messages])
        self.on_post()

    def is_idle(self):
        if self.error:
            raise RuntimeError(self.error)
        return True

    def abort(self):
        self.calls.append("abort")

    def record(self, stream):
        self.calls.append("record")

    def query(self):
        return self.has_gpu_finished


@pytest.fixture
def nccl(monkeypatch):
    nccl = RecordingNccl()
    monkeypatch.setattr(nccl_library, "NcclCommunicator", lambda *_: nccl)
    monkeypatch.setattr(nccl_library, "create_stream", nccl.create_stream)
    monkeypatch.setattr(nccl_backend, "_idle_streams", defaultdict(list))
    monkeypatch.setattr(torch.cuda, "Event", lambda: nccl)
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)
    monkeypatch.setattr(link_checks, "_provide_stream", lambda device: None)
    return nccl


def connect(timeout_s=60):
    store = {nccl_backend.UNIQUE_ID_KEY: b"id"}
    backend = nccl_backend.NcclBackend(store, 1, 3, timeout_s, torch.device("cpu"))
    backend.connect()
    return backend


def test_a_round_is_one_batch_after_its_event_and_an_abort_happens_once(nccl):
    backend = connect()
    for link_check in ([[2], "record"], []):
        nccl.calls.clear()
        backend.post(MESSAGES, "ready")
        assert nccl.calls == [*link_check, "ready", [2], "record"]

    nccl.calls.clear()
    backend.abort()
    backend.destroy()
    with pytest.raises(RuntimeError, match="was aborted"):
        backend.post(MESSAGES, None)
    assert nccl.calls == ["abort"]


def test_no_two_waiting_batches_share_a_stream_and_all_streams_are_used_again(nccl):
    for _ in range(3):
        backends = [connect() for _ in range(70)]
        batches = [backend.post(MESSAGES, None)[0] for backend in backends]
        assert len({posted.work.stream.number for posted in batches}) == 70
        for backend, posted in zip(backends[:30], batches, strict=False):
            backend.wait(posted)
        for backend in backends:
            backend.destroy()
    assert len(nccl.streams) == 70


def test_an_abort_is_put_off_while_a_link_connects_and_no_tensor_is_posted_after_it(nccl):
    backend = connect()
    nccl.on_post = backend.abort
    with pytest.raises(RuntimeError, match="was aborted"):
        backend.post(MESSAGES, None)
    assert nccl.calls == [[2]]

    backend.destroy()
    assert nccl.calls == [[2], "abort"]


def test_a_slow_abort_keeps_no_poster_in_the_launch_lock(nccl):
    def post_meanwhile():
        posting = run_on_thread("poster", backend.post, MESSAGES, None)
        assert "was aborted" in str(posting.exception(30))

    backend = connect()
    backend.post(MESSAGES, None)
    nccl.abort = post_meanwhile
    backend.abort()


def test_no_link_connects_while_a_batch_uses_the_callers_tensors(nccl):
    backend = connect(timeout_s=0.01)
    backend.post(MESSAGES, None)
    nccl.has_gpu_finished = False
    with pytest.raises(RuntimeError, match="no message has moved"):
        backend.post([TensorMessage(0, torch.ones(1), is_send=True)], None)
    assert [0] not in nccl.calls


@pytest.mark.parametrize("cause", ["was aborted", "has moved within 0.01 s", "remote error"])
def test_a_wait_raises_its_failure(nccl, cause):
    backend = connect(timeout_s=0.01 if "moved" in cause else 60)
    (posted,) = backend.post(MESSAGES, None)
    nccl.has_gpu_finished = cause == "was aborted"
    if cause == "was aborted":
        backend.abort()
    elif cause == "remote error":
        nccl.error = cause
    with pytest.raises(RuntimeError, match=cause):
        backend.wait(posted)
