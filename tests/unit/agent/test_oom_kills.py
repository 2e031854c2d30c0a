"""Only a kill for memory that comes just before a SIGTERM explains it."""

import asyncio

import pytest

from runtime.agent import oom_kills

pytestmark = pytest.mark.looptime


async def explain(monkeypatch, kill_at, signal_at, can_read=True):
    clock = asyncio.get_running_loop().time
    start = clock()

    async def read_count(work):
        if not can_read:
            raise OSError("no thread can be started")
        return 5 + (clock() - start >= kill_at)

    monkeypatch.setattr(oom_kills, "run_on_disk", read_count)
    terminated = asyncio.Event()
    asyncio.get_running_loop().call_later(signal_at, terminated.set)
    note = await oom_kills.wait_and_explain_sigterm(terminated, "h1")
    assert clock() - start == pytest.approx(signal_at), "the reaction to the signal does not wait"
    return note


@pytest.mark.parametrize(("kill_at", "signal_at"), [(0.1, 0.2), (59.99, 60.01), (57.0, 60.5)])
async def test_a_recent_kill_is_named_with_the_remedy(monkeypatch, kill_at, signal_at):
    note = await explain(monkeypatch, kill_at, signal_at)
    assert "a process on h1 was killed: out of memory" in note
    assert "OOMPolicy=continue" in note


@pytest.mark.parametrize("kill_at", [0.0, 54.0, 100.0], ids=["before the job", "earlier", "never"])
async def test_other_kills_are_not(monkeypatch, kill_at):
    assert await explain(monkeypatch, kill_at, signal_at=60.5) == ""


async def test_a_count_that_cannot_be_read_does_not_hold_up_the_stop(monkeypatch):
    assert await explain(monkeypatch, 1.0, 3.0, can_read=False) == ""
