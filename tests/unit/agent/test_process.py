"""What an agent does by itself, without processes."""

import asyncio
import threading

import pytest

from runtime.agent import process
from runtime.processes import lease


class OneHeartbeat:
    """A session that gives one lease, and then ends the task that asks."""

    def __init__(self, end: float) -> None:
        self._ends = [end]

    async def wait_for_lease(self) -> float:
        if not self._ends:
            raise asyncio.CancelledError
        return self._ends.pop()


async def test_the_lease_is_renewed_when_no_thread_can_be_started(tmp_path, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    renewals = []
    # The tests forbid a real write on the loop.
    monkeypatch.setattr(lease, "renew", lambda path, end: renewals.append((path, end)))
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(asyncio.CancelledError):
            await process._keep_renewing_lease(OneHeartbeat(42.0), str(tmp_path))

    assert renewals == [(lease.locate(str(tmp_path)), 42.0)]
