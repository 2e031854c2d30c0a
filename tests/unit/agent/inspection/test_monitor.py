"""How the monitor answers a command that asks for a new verdict. In fake time."""

import asyncio
from types import SimpleNamespace

import pytest

from runtime.agent.inspection.monitor import HangMonitor
from runtime.calls.endpoint import Endpoint
from runtime.diagnosis.verdicts import Verdict
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment, WorkerOptions
from tests.sim.network import MemoryNetwork

pytestmark = pytest.mark.looptime


@pytest.mark.parametrize(
    ("judging_s", "standing", "expected"),
    [(6, "earlier", "new"), (60, "earlier", "earlier"), (7, None, "new")],
)
async def test_the_standing_verdict_replaces_only_one_that_is_late(judging_s, standing, expected):
    async def judge_now():
        await asyncio.sleep(judging_s)
        return Verdict("stall", summary="new")

    assignment = Assignment("j", JobSpec("j", {}), "h", "", "", "/", {}, WorkerOptions())
    async with Endpoint(MemoryNetwork(seed=1).transport("@agent-0.x"), role="@agent") as endpoint:
        session = SimpleNamespace(client=SimpleNamespace(address=endpoint.address))
        monitor = HangMonitor(assignment, endpoint, session, None, None)
        monitor.judge_now = judge_now
        if standing:
            monitor._standing_verdict = Verdict("stall", summary=standing)
        verdict = await monitor.fetch_verdict(fresh=True)
    assert verdict.summary.startswith(expected)
