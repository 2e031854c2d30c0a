"""An error that nobody reads fails the program, unless the program has caused or seen its cause."""

import asyncio
import threading
from contextlib import suppress

import pytest

from runtime.base.concurrency.futures import has_failed
from runtime.base.user_program import ending, program
from runtime.calls import unread
from runtime.calls.group import RoleGroup
from tests.unit.calls.support import Handlers, world

pytestmark = pytest.mark.looptime


async def fail(text="bad", *_):
    raise ValueError(text)


@pytest.fixture
async def job(monkeypatch):
    monkeypatch.setattr(program, "_exit_state", program._ExitState(code=0))
    async with world(a=1, b=1) as job:
        job.install(await job.start("a-0"))
        hang = Handlers().hang
        job.callee = await job.start("b-0", score=fail, save=fail, hang=hang, poll=hang)
        job.call = RoleGroup("b")[0].call
        yield job


async def catch(future):
    with suppress(Exception):
        await future


async def end():
    await asyncio.sleep(1)
    unread.report_at_end()
    return str(ending.get_failure() or "")


@pytest.mark.parametrize("is_kept", [True, False])
async def test_an_unread_error_fails_the_program_by_name(job, caplog, is_kept):
    futures = [job.call("save", "no space")]
    if not is_kept:
        futures.clear()
    assert "nobody has read the error of b.save() (ValueError: no space)" in await end()
    assert caplog.text.count("never retrieved") == 1


@pytest.mark.parametrize("method", ["save", "unknown"])
async def test_a_cast_that_raises_or_is_refused_fails_the_program(job, method):
    RoleGroup("b").cast(method)
    assert f"nobody has read the error of b.{method}()" in await end()


@pytest.mark.parametrize(
    ("method", "cast_count", "cause", "fails"),
    [("hang", 1, "SIGKILL", True), ("hang", 1, "exit 0", False), ("in_turn", 2, "exit 0", True)],
)
async def test_a_lost_cast_fails_the_program_unless_it_ran_at_a_clean_exit(
    job, method, cast_count, cause, fails
):
    job.callee.export("in_turn", Handlers().hang, concurrency=1)
    for _ in range(cast_count):
        RoleGroup("b")[0].cast(method)
    await asyncio.sleep(1)
    await job.kill(job.callee, cause)
    assert bool(await end()) == fails


async def test_a_cast_has_no_timeout_and_its_result_is_not_sent(job, caplog):
    async def make_lock():
        await asyncio.sleep(0.5)
        return threading.Lock()

    job.callee.export("make_lock", make_lock)
    RoleGroup("b")[0].options(timeout=0.1).cast("make_lock")
    assert await end() == caplog.text == ""


async def test_an_error_that_is_only_passed_on_is_still_unread(job):
    job.call("save").then(str)
    assert "b.save()" in await end()


async def test_a_batch_may_be_left_at_its_first_error(job, caplog):
    batch = [job.call("score", text) for text in "abc"]
    same_cause = job.call("save", "a")
    await catch(batch[0])
    assert await end() == caplog.text == ""
    assert same_cause.done()


async def test_an_error_counts_as_caught_although_it_was_passed_on_before(job):
    batch = [job.call("score", text) for text in "ab"]
    await asyncio.sleep(1)
    assert has_failed(batch[0])
    await catch(batch[0])
    assert await end() == ""


async def test_a_caught_error_excuses_no_later_call_and_no_other_cause(job):
    futures = [job.call("save", "no space")]
    await catch(job.call("score"))
    futures.append(job.call("score"))
    failure = await end()
    assert "b.save()" in failure
    assert "b.score()" in failure


async def test_a_caught_death_excuses_the_other_calls_to_that_worker(job):
    futures = [job.call("hang"), job.call("poll")]
    await asyncio.sleep(1)
    await job.kill(job.callee, for_good=True)
    await catch(futures[0])
    futures.append(job.call("save"))
    assert await end() == ""


@pytest.mark.parametrize(("ended_role", "is_excused"), [("b", True), ("other", False)])
async def test_the_programs_own_shutdown_excuses_only_what_it_cuts_off(job, ended_role, is_excused):
    futures = [job.call("hang"), job.call("save")]
    await asyncio.sleep(1)
    unread.expect_losses([ended_role])
    await job.kill(job.callee)
    failure = await end()
    assert all(future.done() for future in futures)
    assert "b.save()" in failure
    assert ("b.hang()" not in failure) == is_excused


async def test_a_cancelled_argument_excuses_the_call_that_needed_it(job):
    argument = job.call("hang")
    dependent = job.call("save", "bad", argument)
    argument.cancel()
    assert await end() == ""
    assert dependent.done()


async def test_a_call_that_the_end_of_its_job_cuts_off_is_lost(job):
    future = job.call("hang")
    await asyncio.sleep(1)
    RoleGroup("b")._endpoint.caller.close()
    assert "b.hang() (Closed" in await end()
    assert future.done()
