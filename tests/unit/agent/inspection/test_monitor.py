"""How the monitor answers a command that asks for a new verdict. In fake time."""

import asyncio
from types import SimpleNamespace

import pytest

from runtime.agent.inspection.monitor import HangMonitor
from runtime.calls.endpoint import Endpoint
from runtime.diagnosis.screens import format_why
from runtime.diagnosis.stalls import Stall
from runtime.diagnosis.verdicts import Verdict
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment, WorkerOptions
from tests.sim.network import MemoryNetwork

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
