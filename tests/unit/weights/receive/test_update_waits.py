"""How long an attempt waits for a silent source."""

import math

import pytest

from runtime.base.concurrency.futures import SafeFuture
from runtime.errors import Closed
from runtime.weights.receive import update_waits
from runtime.weights.receive.update_waits import AttemptFailed, AttemptWaiter, UpdateWaiter


def test_after_its_timeout_an_update_does_not_wait_the_whole_stall_timeout(monkeypatch):
    monkeypatch.setattr(update_waits, "_OVERTIME_STALL_S", 0.01)
    update = UpdateWaiter(None, timeout_s=0, stall_timeout_s=math.inf)
    with pytest.raises(AttemptFailed, match="trainer-0"):
        AttemptWaiter("policy", update).wait_for_work(SafeFuture(), ["trainer-0.1"])


def test_a_cancelled_update_does_not_wait_for_a_transfer_that_has_stalled(monkeypatch):
    monkeypatch.setattr(update_waits, "_OVERTIME_STALL_S", 0.01)
    update = UpdateWaiter(None, timeout_s=math.inf, stall_timeout_s=math.inf)
    update.is_transferring = True
    update.cancel()
    assert not update.is_interrupted
    with pytest.raises(Closed, match="cancelled"):
        AttemptWaiter("policy", update).wait_for_work(SafeFuture(), ["trainer-0.1"])
