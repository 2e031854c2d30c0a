"""What an agent does by itself, without processes."""

import asyncio
import gc
import threading
from types import SimpleNamespace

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


@pytest.mark.parametrize(("worker_count", "threshold"), [(8, 700), (8192, 81_920)])
def test_only_a_large_job_collects_garbage_less_often(worker_count, threshold):
    roles = {"a": SimpleNamespace(total=worker_count - 1), "b": SimpleNamespace(total=1)}
    before = gc.get_threshold()
    gc.set_threshold(700)
    try:
        process._raise_gc_threshold(SimpleNamespace(job=SimpleNamespace(roles=roles)))
        assert gc.get_threshold()[0] == threshold
        assert (gc.get_threshold()[1:] == before[1:]) == (worker_count == 8)
    finally:
        gc.set_threshold(*before)
