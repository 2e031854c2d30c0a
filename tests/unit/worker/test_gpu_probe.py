"""Decide whether a forked child must try the driver."""

from types import SimpleNamespace

import pytest

from runtime.worker import gpu_probe


def test_a_build_for_rocm_forks_no_probe(monkeypatch):
    torch = SimpleNamespace(version=SimpleNamespace(cuda=None, hip="6.4"))
    monkeypatch.setattr(gpu_probe, "get_imported", lambda name: torch)
    monkeypatch.setattr("os.fork", lambda: pytest.fail("the process has forked"))
    assert not gpu_probe.is_driver_unusable()
