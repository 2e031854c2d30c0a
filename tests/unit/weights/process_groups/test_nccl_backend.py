"""Which calls torch's group gets, and when."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from runtime.weights.process_groups import link_checks, nccl_backend
from runtime.weights.process_groups.group_backend import TensorMessage

MESSAGES = [TensorMessage(2, torch.ones(1), is_send=True)]


class RecordingGroup:
    """Takes the place of torch's group, works, streams and events, and notes the calls' names."""

    def __init__(self):
        self.calls = []
        self.hooks = {}
        self.has_gpu_finished = True
        self.variables = {}
        self.options = SimpleNamespace(config=SimpleNamespace())

    def query(self):
        return self.has_gpu_finished

    def __getattr__(self, name):
        def record(*args):
            self.calls.append((name, args[1]) if name in ("send", "recv") else name)
            self.hooks.get(name, lambda: None)()
            return self

        return record


@pytest.fixture
def group(monkeypatch):
    group = RecordingGroup()
    variables = group.variables

    def construct(*_):
        assert variables["TORCH_NCCL_BLOCKING_WAIT"] == "1"
        return group

    own = {"TORCH_NCCL_CUDA_EVENT_CACHE": "0"}
    system = SimpleNamespace(environ=own, putenv=variables.__setitem__, unsetenv=variables.pop)
    nccl = SimpleNamespace(Options=lambda: group.options)
    monkeypatch.setattr(nccl_backend, "os", system)
    monkeypatch.setattr(nccl_backend, "dist", SimpleNamespace(ProcessGroupNCCL=nccl))
    monkeypatch.setattr(nccl_backend.torch_versions, "construct_nccl_group", construct)
    monkeypatch.setattr(nccl_backend.torch_versions, "finalize_nccl_group", group.finalize)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: group)
    monkeypatch.setattr(torch.cuda, "Event", lambda: group)
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)
    monkeypatch.setattr(link_checks, "_provide_stream", lambda device: None)
    return group


def connect(timeout_s=8.5):
    backend = nccl_backend.NcclBackend(None, 1, 3, timeout_s, torch.device("cpu"))
    backend.connect()
    return backend


def list_calls_of_batch(*operations):
    return ["_start_coalescing", *operations, "_end_coalescing", "block_current_stream", "record"]


@pytest.mark.parametrize("is_finished", [False, True])
def test_rounds_are_batches_and_only_a_group_without_open_ones_is_finalized(group, is_finished):
    backend = connect()
    to_itself = list_calls_of_batch(("send", 1), ("recv", 1))
    assert group.calls == ["eager_connect_single_device", *to_itself, "wait"]
    assert (group.options.config.blocking, group.options._timeout.total_seconds()) == (0, 8.5)
    assert group.variables == {
        "TORCH_NCCL_CUDA_EVENT_CACHE": "0",
        "TORCH_NCCL_NONBLOCKING_TIMEOUT": "9",
    }

    send = list_calls_of_batch(("send", 2))
    for link_check in ([*send, "wait"], []):
        group.calls.clear()
        (posted,) = backend.post(MESSAGES, None)
        assert group.calls == [*link_check, "wait_event", *send]
        if is_finished:
            backend.wait(posted)

    group.calls.clear()
    backend.destroy()
    assert group.calls == (["abort", "finalize"] if is_finished else ["abort"])
    assert not nccl_backend._launch_lock.locked()
    with pytest.raises(RuntimeError, match="was aborted"):
        backend.post(MESSAGES, None)


def test_an_abort_is_put_off_while_a_link_connects_and_no_tensor_is_posted_after_it(group):
    backend = connect()
    group.calls.clear()
    group.hooks["_end_coalescing"] = backend.abort
    with pytest.raises(RuntimeError, match="was aborted"):
        backend.post(MESSAGES, None)
    assert group.calls == list_calls_of_batch(("send", 2))

    backend.destroy()
    assert group.calls[-1] == "abort"


def test_no_link_connects_while_a_batch_uses_the_callers_tensors(group):
    backend = connect(timeout_s=0.01)
    backend.post(MESSAGES, None)
    group.has_gpu_finished = False
    with pytest.raises(RuntimeError, match="has not moved"):
        backend.post([TensorMessage(0, torch.ones(1), is_send=True)], None)
    assert ("send", 0) not in group.calls


@pytest.mark.parametrize("cause", ["was aborted", "has not moved within 0.01 s", "remote error"])
def test_a_failure_is_raised_without_torchs_loud_wait(group, cause):
    def fail():
        raise RuntimeError(cause)

    backend = connect(timeout_s=0.01 if "moved" in cause else 60)
    (posted,) = backend.post(MESSAGES, None)
    group.calls.clear()
    group.has_gpu_finished = cause == "was aborted"
    if cause == "was aborted":
        backend.abort()
    elif cause == "remote error":
        group.hooks["_comm_ptr"] = fail
    with pytest.raises(RuntimeError, match=cause):
        backend.wait(posted)
    assert "wait" not in group.calls
