"""Gradient compression that no model gets is named when the worker exits."""

from types import SimpleNamespace

import pytest

from runtime.cluster import compression


@pytest.mark.parametrize("is_used", [False, True])
def test_only_unused_compression_is_named(monkeypatch, caplog, is_used):
    handlers = set()
    registry = SimpleNamespace(register=handlers.add, unregister=handlers.discard)
    monkeypatch.setattr(compression, "atexit", registry)
    compression.expect_use()
    if is_used:
        compression.note_use()
    for handler in handlers:
        handler()
    assert ("has no effect" in caplog.text) != is_used
