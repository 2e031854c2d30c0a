"""The finder logs a slow rank once, outlives errors, and forgets the ranks that have restarted."""

import asyncio
from unittest import mock

from runtime.agent.inspection import slow_ranks
from runtime.agent.inspection.monitor import HangMonitor, MonitorOutlets
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.slow_ranks import SlowRankHistory
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerOptions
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


async def test_the_monitor_logs_each_time_that_a_rank_is_slow_but_shows_only_the_first():
    inspector = SimulatedInspector()
    inspector.reading_count = 2  # Its fault is over.
    shown = []
    logged = []
    monitor = HangMonitor(
        Assignment("j", JobSpec("j", {}), "h1", "", "", "/", {}, WorkerOptions()),
        endpoint=mock.Mock(),
        session=None,
        inspector=inspector,
        outlets=MonitorOutlets(shown.append, event_log=logged),
    )
    monitor._tracker.update(await inspector.fetch_activity(), {"t": RoleState()}, now=0.0)
    finder = monitor._slow_rank_finder
    for _ in range(2):
        finder._history = SlowRankHistory()  # A restart does this.
        for _ in range(4):
            await finder._close_window()

    assert [event.worker for event in logged] == ["t-1", "t-1"]
    assert [message.text for message in shown] == [f"job j: {logged[0].text}"]
    assert monitor.latest.verdict == "slow"
    assert [(culprit.worker, culprit.pid) for culprit in monitor.latest.culprits] == [("t-1", 7)]
