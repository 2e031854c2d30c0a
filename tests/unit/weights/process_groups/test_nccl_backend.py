"""Which NCCL carries weights."""

import torch

from runtime.weights.process_groups import nccl_backend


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
