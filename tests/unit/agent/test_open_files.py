"""An agent that has no descriptor left names that as the cause of its job's failure."""

import asyncio
import resource

import pytest

from runtime.agent.open_files import OpenFileWatch
from runtime.base.concurrency import aio
from runtime.control.failures import Death
from runtime.status.report import Outcome

pytestmark = pytest.mark.looptime

FAILED = Outcome(1, "failed", failures=(Death("w-0", "w", 0, "h2", 7, code=1),))


async def run_without_descriptors(watch, seconds):
    before = resource.getrlimit(resource.RLIMIT_NOFILE)
    async with aio.background(watch.run(), "watch"):
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
        try:
            await asyncio.sleep(seconds)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, before)


async def test_a_shortage_is_told_once_and_replaces_the_failures_that_follow_it():
    events = []
    watch = OpenFileWatch("h1", events.append)
    await run_without_descriptors(watch, 20.5)
    (warning,) = events
    assert "the agent of h1 has reached its limit of 3 open files" in warning.text

    outcome = watch.explain(FAILED)
    assert (outcome.code, outcome.summary, outcome.failures) == (69, "ran out of open files", ())
    assert "`ulimit -n`. After that: w-0 on h2" in outcome.detail
    for unrelated in (Outcome(), Outcome(130, "stopped by Ctrl-C")):
        assert watch.explain(unrelated) == unrelated
    await asyncio.sleep(60)
    assert watch.explain(FAILED) == FAILED


async def test_a_short_shortage_is_blamed_for_nothing():
    events = []
    watch = OpenFileWatch("h1", events.append)
    await run_without_descriptors(watch, 1.5)
    assert (events, watch.explain(FAILED)) == ([], FAILED)
