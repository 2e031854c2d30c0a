"""When the monitor reports a hang, and how it answers a command that asks. In fake time."""

import asyncio
from types import SimpleNamespace

import pytest

from runtime.agent.inspection.monitor import HangMonitor, MonitorOutlets
from runtime.calls.endpoint import Endpoint
from runtime.control.membership.messages import RoleStates
from runtime.diagnosis.looks import JobLook
from runtime.diagnosis.role_state import RoleState
from runtime.diagnosis.screens import format_why
from runtime.diagnosis.stalls import Stall
from runtime.diagnosis.verdicts import Verdict
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment, WorkerOptions
from tests.sim.network import MemoryNetwork
from tests.support.simulated_looks import make_waiting_trainers

pytestmark = pytest.mark.looptime


async def ask_why(judging_s, standing_verdict=None, stalls=()):
    async def judge_now():
        await asyncio.sleep(judging_s)
        return Verdict("stall", summary="new")

    assignment = Assignment("j", JobSpec("j", {}), "h", "", "", "/", {}, WorkerOptions())
    async with Endpoint(MemoryNetwork(seed=1).transport("@agent-0.x"), role="@agent") as endpoint:
        session = SimpleNamespace(client=SimpleNamespace(address=endpoint.address))
        monitor = HangMonitor(assignment, endpoint, session, None, None)
        monitor.judge_now = judge_now
        monitor._standing_verdict = standing_verdict
        monitor._list_stalls = lambda: stalls
        return await monitor.fetch_verdict(fresh=True)


async def test_a_new_verdict_that_comes_in_time_is_the_answer():
    verdict = await ask_why(6, Verdict("hang", summary="earlier"))
    assert (verdict.summary, verdict.notes) == ("new", [])


@pytest.mark.parametrize(
    ("standing_verdict", "announcement", "kind", "summary"),
    [
        (Verdict("hang", summary="earlier"), "box", "hang", "earlier"),
        (None, "facts", "stall", "t has made no progress for 1 min 10 s, which may be a pause"),
        (None, "nothing", "none", "nothing has stalled"),
    ],
)
async def test_what_is_known_replaces_a_late_verdict_with_a_note(
    standing_verdict, announcement, kind, summary
):
    verdict = await ask_why(60, standing_verdict, [Stall("t", 70.0, 60.0, announcement)])
    assert verdict.verdict == kind
    assert verdict.summary.startswith(summary)
    assert "this is from an earlier check" in format_why(verdict, "j")


class LateInspector:
    """Shows ranks that stand still, until pulses that are newer than the looks have come."""

    def __init__(self, new_idle_times, pulse_delay_s):
        self._trainers = make_waiting_trainers(3, late=1)
        self._new_idle_times = new_idle_times
        self._pulse_delay_s = pulse_delay_s
        self._clock = asyncio.get_running_loop().time
        self._looked_at = None

    async def look(self, children):
        self._looked_at = self._clock()
        return JobLook([trainer.look(0) for trainer in self._trainers])

    async def fetch_activity(self):
        waited_s = 0 if self._looked_at is None else self._clock() - self._looked_at
        for trainer, idle_s in zip(self._trainers, self._new_idle_times, strict=True):
            if waited_s < self._pulse_delay_s:
                trainer.activity = {"step": 9, "pulse_age_s": waited_s + 0.5}
            else:
                trainer.activity = {"step": 9, "idle_s": idle_s}
        return [trainer.look(0).activity for trainer in self._trainers]


@pytest.mark.parametrize("pulse_delay_s", [0.5, 1.5], ids=["idle host", "crowded host"])
@pytest.mark.parametrize(
    ("idle_times", "report_count"),
    [([0, 0, 0], 0), ([63, 0, 63], 0), ([63, 63, 63], 1)],
    ids=["all have moved", "the late rank has moved", "none has moved"],
)
async def test_a_hang_is_reported_only_if_the_next_pulses_confirm_it(
    idle_times, report_count, pulse_delay_s
):
    async def ask(request, timeout_s):
        return RoleStates(is_running=True, roles={"trainer": RoleState()}, timeout_in_s=None)

    reports = []
    options = WorkerOptions(hang_timeout=30)
    assignment = Assignment("j", JobSpec("j", {}), "h", "", "", "/", {}, options)
    session = SimpleNamespace(client=SimpleNamespace(ask=ask))
    inspector = LateInspector(idle_times, pulse_delay_s)
    async with Endpoint(MemoryNetwork(seed=1).transport("@agent-0.x"), role="@agent") as endpoint:
        outlets = MonitorOutlets(reports.append, event_log=[])
        await HangMonitor(assignment, endpoint, session, inspector, outlets)._check()
    assert len(reports) == report_count
