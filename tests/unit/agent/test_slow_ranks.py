"""The finder logs a slow rank once, outlives errors, and forgets the ranks that have restarted."""

import asyncio

from runtime.agent import slow_ranks
from runtime.diagnosis.looks import WorkerActivity
from tests.support.simulated_arrivals import SimulatedJob, plain_step


class SimulatedInspector:
    """Answers for a simulated job, which makes 20 steps between two readings."""

    def __init__(self):
        self.job = SimulatedJob(slowdowns={1: 0.2})
        self.incarnation = 0
        self.reading_count = 0

    async def fetch_activity(self):
        return [
            WorkerActivity(f"t-{rank}", "t", rank, "h1", 7, self.incarnation, collectives_done=1)
            for rank in self.job.everybody
        ]

    async def fetch_arrivals(self):
        self.reading_count += 1
        if self.reading_count == 2:
            raise KeyError("a fault in the diagnosis")
        if self.incarnation:
            await asyncio.Event().wait()
        for _ in range(20):
            plain_step(self.job)
        return self.job.read_hosts()


async def wait_until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the finder signals nothing
            await asyncio.sleep(0.001)


async def test_a_slow_rank_is_logged_once_and_forgotten_after_a_restart(monkeypatch, caplog):
    monkeypatch.setattr(slow_ranks, "WINDOW_S", 0.01)
    inspector = SimulatedInspector()
    events = []
    async with slow_ranks.SlowRankFinder(inspector, lambda: True, events.append) as finder:
        await wait_until(lambda: inspector.reading_count >= 6)
        assert [rank.worker for rank in finder.slow_ranks] == ["t-1"]
        assert [(event.kind, event.worker) for event in events] == [("slow rank", "t-1")]
        assert "a fault in the diagnosis" in caplog.text

        inspector.incarnation = 1
        await wait_until(lambda: not finder.slow_ranks)
