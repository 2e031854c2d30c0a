"""Which NCCL carries weights, and which calls it gets."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch

from runtime.weights.process_groups import nccl_backend
from runtime.weights.process_groups.group_backend import TensorMessage


def test_an_old_nccl_is_not_used_and_that_is_said_once(monkeypatch, caplog):
    monkeypatch.setattr(torch.distributed, "is_nccl_available", lambda: True)
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 27, 3))
    assert nccl_backend.is_nccl_usable()

    nccl_backend._warn_of_old_nccl.cache_clear()
    monkeypatch.setattr(torch.cuda.nccl, "version", lambda: (2, 26, 2))
    assert not nccl_backend.is_nccl_usable()
    assert not nccl_backend.is_nccl_usable()
    (message,) = caplog.messages
    assert "by gloo" in message
    assert "NCCL 2.26.2" in message


class RecordingGroup:
    """Takes the place of torch's group and of its works, and notes the names of their calls."""

    def __init__(self):
        self.calls = []

    def __getattr__(self, name):
        def record(*args):
            self.calls.append((name, args[1]) if name in ("send", "recv") else name)
            return self

        return record


@pytest.mark.parametrize("is_finished", [False, True])
def test_rounds_are_batches_and_only_a_group_without_open_ones_is_finalized(
    monkeypatch, is_finished
):
    group = RecordingGroup()
    options = SimpleNamespace(config=SimpleNamespace())
    variables = {}

    def construct(*_):
        assert variables["TORCH_NCCL_BLOCKING_WAIT"] == "1"
        return group

    own = {"TORCH_NCCL_CUDA_EVENT_CACHE": "0"}
    system = SimpleNamespace(environ=own, putenv=variables.__setitem__, unsetenv=variables.pop)
    nccl = SimpleNamespace(Options=lambda: options)
    monkeypatch.setattr(nccl_backend, "os", system)
    monkeypatch.setattr(nccl_backend, "dist", SimpleNamespace(ProcessGroupNCCL=nccl))
    monkeypatch.setattr(nccl_backend.torch_versions, "construct_nccl_group", construct)
    monkeypatch.setattr(nccl_backend.torch_versions, "finalize_nccl_group", group.finalize)
    monkeypatch.setattr(torch.cuda, "Stream", lambda device: group)
    monkeypatch.setattr(torch.cuda, "stream", nullcontext)

    backend = nccl_backend.NcclBackend(None, 1, 3, 8.5, torch.device("cpu"))
    backend.connect()
    to_itself = ["_start_coalescing", ("send", 1), ("recv", 1), "_end_coalescing"]
    assert group.calls == ["eager_connect_single_device", *to_itself, "wait"]
    assert (options.config.blocking, options._timeout.total_seconds()) == (0, 8.5)
    assert variables == own | {"TORCH_NCCL_NONBLOCKING_TIMEOUT": "9"}

    messages = [TensorMessage(2, torch.ones(1), is_send=True)]
    for _ in range(2):
        group.calls.clear()
        (posted,) = backend.post(messages, None)
        assert group.calls == ["wait_event", "_start_coalescing", ("send", 2), "_end_coalescing"]
        if is_finished:
            backend.wait(posted)

    group.calls.clear()
    backend.destroy()
    assert group.calls == (["abort", "finalize"] if is_finished else ["abort"])
    assert not nccl_backend._launch_lock.locked()
    with pytest.raises(RuntimeError, match="was aborted"):
        backend.post(messages, None)
