"""Keeps the tests of the coordinator away from the user's key and the user's variables."""

import pytest

from runtime.coordinator import connection, links


@pytest.fixture(autouse=True)
def key_file(tmp_path, monkeypatch):
    """Return where the key is kept in this test. There is none yet."""
    for name in ("COORDINATOR_URL", "RANK", "WORLD_SIZE", "WORKER_ID", "RUNTIME_CONFIG"):
        monkeypatch.delenv(name, raising=False)
    path = tmp_path / "keys" / "coordinator.key"
    monkeypatch.setenv("COORDINATOR_KEY_FILE", str(path))
    return path


@pytest.fixture(autouse=True)
def _own_links(monkeypatch):
    """Give a worker time to say goodbye on a slow machine, and forget its link afterwards."""
    monkeypatch.setattr(connection, "_LEAVE_TIMEOUT_S", 30.0)
    yield
    links._shared_links.clear()
