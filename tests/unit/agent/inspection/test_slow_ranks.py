"""The finder logs a slow rank once, outlives errors and restarts, and says when it cannot tell."""

import asyncio
from types import SimpleNamespace
from unittest import mock

from runtime.agent.inspection import inspector as host_inspector
from runtime.agent.inspection import slow_ranks, watcher_client
from runtime.agent.inspection.job_looks import JobInspector
from runtime.agent.inspection.monitor import HangMonitor, MonitorOutlets
from runtime.control.membership.records import JobNode
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.slowness.arrival_times import ClockOffset
from runtime.diagnosis.slowness.slow_ranks import SlowRankHistory
from runtime.errors import PeerLostError, RuntimeFault
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment
from runtime.plan.worker_spec import WorkerOptions
from tests.support import simulated_arrivals
from tests.support.simulated_arrivals import SimulatedJob, plain_step


class SimulatedInspector(JobInspector):
    """Asks the real inspectors of hosts with two ranks, which make 20 steps between readings."""

    def __init__(self, monkeypatch, host_count=2, step=plain_step):
        super().__init__(mock.Mock(peer="@agent-0", call=self._call), None, None)
        self.job = SimulatedJob(2 * host_count, slowdowns={1: 0.2})
        self.incarnation = 0
        self.reading_count = 0
        self.silent_hosts = set()
        self.silent_ranks = set()
        self.has_process_group = True
        self.most_clock_questions = 0
        self._clock_questions = 0
        self._step = step
        self._handlers = {}
        monkeypatch.setattr(host_inspector, "find_watched_python", lambda worker: worker)
        monkeypatch.setattr(watcher_client, "fetch_arrivals", self._read_recorder)
        for number in range(host_count):
            endpoint = mock.Mock()
            supervisor = mock.Mock()
            supervisor.list_inspected_workers.return_value = [
                SimpleNamespace(
                    spec=SimpleNamespace(info=SimpleNamespace(name=f"t-{rank}", rank=rank))
                )
                for rank in (2 * number, 2 * number + 1)
            ]
            host_inspector.HostInspector(endpoint, supervisor)
            self._handlers[f"h{number}"] = endpoint.export.call_args.args[1]

    async def _read_recorder(self, spec, timeout_s):
        if spec.info.rank not in self.silent_ranks:
            return self.job.read_recorder(spec.info.rank)

    async def _call(self, agent, method, args):
        if agent.host in self.silent_hosts:
            raise PeerLostError(agent.host)
        is_clock_question = args[0]["op"] == "clock"
        self._clock_questions += is_clock_question
        self.most_clock_questions = max(self.most_clock_questions, self._clock_questions)
        await asyncio.sleep(0)
        self._clock_questions -= is_clock_question
        try:
            return await self._handlers[agent.host](*args)
        except KeyError as error:
            raise RuntimeFault("the handler has raised") from error

    async def _compare_clock(self, node):
        # Give the exact offset, since the measured error depends on the load of this machine.
        return await super()._compare_clock(node) and ClockOffset()

    async def _fetch_membership(self):
        nodes = [JobNode(name, state="up", agent=f"@agent-{name}") for name in self._handlers]
        return SimpleNamespace(nodes=nodes)

    async def fetch_activity(self):
        counters = {"collectives_done": 1, "has_process_group": self.has_process_group}
        return [
            WorkerActivity(f"t-{rank}", "t", rank, "h1", 7, self.incarnation, **counters)
            for rank in self.job.everybody
        ]

    async def summarize_arrivals(self):
        self.reading_count += 1
        if self.reading_count == 2:
            raise KeyError("a fault in the diagnosis")
        if self.incarnation:
            await asyncio.Event().wait()
        for _ in range(20):
            self._step(self.job)
        return await super().summarize_arrivals()


async def wait_until(condition):
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - the finder signals nothing
            await asyncio.sleep(0.001)


async def test_a_slow_rank_is_logged_once_and_forgotten_after_a_restart(monkeypatch, caplog):
    monkeypatch.setattr(slow_ranks, "WINDOW_S", 0.01)
    inspector = SimulatedInspector(monkeypatch)
    events = []
    async with slow_ranks.SlowRankFinder(inspector, lambda: True, events.append) as finder:
        await wait_until(lambda: inspector.reading_count >= 6)
        assert [rank.worker for rank in finder.slow_ranks] == ["t-1"]
        assert [(event.kind, event.worker) for event in events] == [("slow rank", "t-1")]
        assert "a fault in the diagnosis" in caplog.text

        inspector.incarnation = 1
        await wait_until(lambda: not finder.slow_ranks)


async def test_the_monitor_logs_each_time_that_a_rank_is_slow_but_shows_only_the_first(monkeypatch):
    inspector = SimulatedInspector(monkeypatch)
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


async def test_a_worker_that_is_late_at_barriers_is_the_culprit_and_is_only_logged():
    shown = []
    logged = []
    monitor = HangMonitor(
        Assignment("j", JobSpec("j", {}), "h1", "", "", "/", {}, WorkerOptions()),
        endpoint=mock.Mock(),
        session=None,
        inspector=None,
        outlets=MonitorOutlets(shown.append, event_log=logged),
    )
    for now in range(0, 30, 5):
        counts = {"age_s": now, "barriers_passed": now}
        workers = [
            WorkerActivity(f"t-{rank}", "t", rank, "h1", 7, barrier_wait_s=wait_s, **counts)
            for rank, wait_s in enumerate([now, 0, now])
        ]
        monitor._tracker.update(workers, {"t": RoleState()}, now)
        monitor._note_late_workers(workers)

    verdict = monitor.latest
    assert (verdict.verdict, verdict.summary) == ("slow", "the others wait for t-1 at barriers")
    assert [culprit.worker for culprit in verdict.culprits] == ["t-1"]
    assert ([event.text for event in logged], shown) == ([verdict.summary], [])


async def read_once(inspector):
    """Return a finder that has read the recorders once."""
    finder = slow_ranks.SlowRankFinder(inspector, lambda: True, lambda event: None)
    finder._update_ranks(await inspector.fetch_activity())
    await finder._close_window()
    return finder


async def test_a_silent_host_or_rank_is_noted_until_it_answers_again(monkeypatch):
    inspector = SimulatedInspector(monkeypatch)
    inspector.reading_count = 2
    inspector.silent_hosts = {"h1"}
    finder = await read_once(inspector)
    assert finder.notes == [
        "cannot tell whether a rank is slow: h1, t-2, t-3 gave no record of collectives"
    ]

    inspector.silent_hosts = set()
    inspector.silent_ranks = {3}
    await finder._close_window()
    assert finder.notes == ["cannot tell whether a rank is slow: t-3 gave no record of collectives"]

    inspector.silent_ranks = set()
    await finder._close_window()
    assert finder.notes == []


async def test_ranks_that_have_destroyed_their_groups_are_not_noted(monkeypatch):
    inspector = SimulatedInspector(monkeypatch)
    inspector.silent_ranks = set(inspector.job.everybody)
    inspector.has_process_group = False
    finder = await read_once(inspector)
    assert finder.notes == []


async def test_a_host_whose_record_a_former_master_has_used_up_is_only_noted(monkeypatch):
    inspector = SimulatedInspector(monkeypatch)
    inspector.reading_count = 2
    measure_waits = inspector.measure_waits

    async def measure_after_former_master(times_by_host):
        await measure_waits({host: {} for host in times_by_host if host.name == "h1"})
        return await measure_waits(times_by_host)

    monkeypatch.setattr(inspector, "measure_waits", measure_after_former_master)
    finder = await read_once(inspector)
    assert finder.notes == ["cannot tell whether a rank is slow: h1 gave no record of collectives"]


async def test_steps_that_do_not_fit_into_the_recorder_are_noted(monkeypatch):
    def make_long_step(job):
        for _ in range(3):
            job.meet("all_gather", 1000)
        plain_step(job)

    monkeypatch.setattr(simulated_arrivals, "RECORDER_SIZE", 7)
    finder = await read_once(SimulatedInspector(monkeypatch, step=make_long_step))
    (note,) = finder.notes
    assert note.startswith("cannot tell whether a rank of t is slow")
    assert "TORCH_FR_BUFFER_SIZE" in note


async def test_ranks_that_have_met_only_at_their_start_are_not_noted(monkeypatch):
    inspector = SimulatedInspector(monkeypatch, step=lambda job: None)
    inspector.job.meet("all_reduce", 1)
    finder = await read_once(inspector)
    assert finder.notes == []


async def test_only_a_few_clocks_are_compared_at_a_time(monkeypatch):
    inspector = SimulatedInspector(monkeypatch, host_count=40)
    await read_once(inspector)
    assert inspector.most_clock_questions == 8
