"""The workers that the tests of calls, balancing and groups share."""

import pytest

from runtime.cluster import calls, lockstep, multi_future
from tests.unit.cluster.support import PATIENCE_S, Ranks


@pytest.fixture
def ranks(monkeypatch):
    """Start four workers. The pauses in which a failed call waits for other ranks are short."""
    monkeypatch.setattr(multi_future, "_ANSWER_TIMEOUT_AFTER_DEATH_S", 0.01)
    monkeypatch.setattr(lockstep, "AFTER_ERROR_S", 0.01)
    monkeypatch.setattr(calls, "_STDERR_TAIL_TIMEOUT_S", PATIENCE_S)
    started = Ranks(4)
    yield started
    started.close()
