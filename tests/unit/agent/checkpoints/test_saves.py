"""The job's end waits for a save beyond `--drain-timeout`, while it makes progress.

It learns the outcome from the master first, and only then waits for the writer to exit.
"""

import asyncio

import pytest

from runtime.agent.checkpoints.saves import Saves
from runtime.agent.messages import DrainingEvent, MessageEvent
from runtime.control.commits.messages import (
    BeginSave,
    GetSaveOutcome,
    GetTimeSinceProgress,
    ReportWriteProgress,
    SaveOutcome,
    WaitForSaves,
)
from runtime.errors import Closed

pytestmark = [pytest.mark.looptime, pytest.mark.may_block]

LIMIT_S = 60
WRITE_S = 500


def make_master(progress_until_s):
    """Return the `ask` of a master whose save takes `WRITE_S`, and shows progress for a while."""
    clock = asyncio.get_running_loop().time
    began = clock()

    async def ask(request, timeout=None):
        if isinstance(request, GetTimeSinceProgress):
            return max(0, clock() - began - progress_until_s)
        return await asyncio.sleep(WRITE_S)

    return ask


@pytest.mark.parametrize(
    ("progress_until_s", "expected_s"),
    [
        pytest.param(WRITE_S, WRITE_S, id="progress"),
        pytest.param(130, 130 + 2 * LIMIT_S, id="a stall"),
        pytest.param(-1000, LIMIT_S, id="a stall long before the end"),
    ],
)
async def test_how_long_the_end_waits(tmp_path, progress_until_s, expected_s):
    clock = asyncio.get_running_loop().time
    began = clock()
    events = []
    async with Saves(str(tmp_path), make_master(progress_until_s), events.append) as saves:
        has_ended = await saves.drain(LIMIT_S, tells_user=True)
        assert clock() - began == pytest.approx(expected_s)
    assert has_ended == (expected_s == WRITE_S)
    texts = [event.text for event in events if isinstance(event, MessageEvent)]
    assert "still being written" in texts[0]
    assert ["is given up" in text for text in texts[1:]] == ([] if has_ended else [True])


async def test_an_agent_that_leaves_the_words_to_the_master_still_holds_its_launcher(tmp_path):
    events = []
    async with Saves(str(tmp_path), make_master(WRITE_S), events.append) as saves:
        assert await saves.drain(LIMIT_S, tells_user=False)
    assert all(isinstance(event, DrainingEvent) for event in events)
    assert sum(event.limit_s for event in events) >= WRITE_S


async def test_saves_do_not_count_as_ended_if_the_master_is_lost(tmp_path):
    async def ask(request, timeout=None):
        raise Closed("the master is gone")

    async with Saves(str(tmp_path), ask, [].append) as saves:
        assert not await saves.drain(LIMIT_S, tells_user=True)


BEGIN = BeginSave("token", "/ckpt", "trainer", step=7, world=2, rank=1)
COMMITTED = SaveOutcome("", discard=False)


def make_leaving_master(stays_s):
    """Return the `ask` of a master that commits after `WRITE_S`, and leaves `stays_s` later."""
    clock = asyncio.get_running_loop().time
    commit_time = clock() + WRITE_S

    async def ask(request, timeout=None):
        if clock() >= commit_time + stays_s or isinstance(request, ReportWriteProgress):
            await asyncio.sleep(WRITE_S + 45)
            raise Closed("the master is gone")
        if isinstance(request, GetTimeSinceProgress):
            return 0
        assert isinstance(request, GetSaveOutcome | WaitForSaves)
        await asyncio.sleep(commit_time - clock())
        return COMMITTED if isinstance(request, GetSaveOutcome) else None

    return ask


async def imitate_writer(saves, seconds):
    """Follow a save whose writer says nothing, and exits after `seconds`."""
    with saves._follow_save() as save:
        save.note_begun(BEGIN)
        await asyncio.sleep(seconds)


@pytest.mark.parametrize("exit_s", [8, 1000])
@pytest.mark.parametrize(
    ("stays_s", "awaits_other_hosts"),
    [pytest.param(2.5, True, id="a launcher on each node"), pytest.param(0, False, id="torchrun")],
)
async def test_a_slow_writer_does_not_hide_the_commit(
    tmp_path, exit_s, stays_s, awaits_other_hosts
):
    clock = asyncio.get_running_loop().time
    began = clock()
    async with Saves(str(tmp_path), make_leaving_master(stays_s), [].append) as saves:
        saves.spawn(imitate_writer(saves, WRITE_S + exit_s), "writer")
        assert await saves.drain(LIMIT_S, tells_user=False, awaits_other_hosts=awaits_other_hosts)
        assert clock() - began == pytest.approx(WRITE_S)
        await saves.wait_for_writers(LIMIT_S)
        assert clock() - began == pytest.approx(WRITE_S + min(exit_s, LIMIT_S))


async def test_a_writer_gets_the_outcome_without_a_master_that_has_left(tmp_path):
    report = ReportWriteProgress(BEGIN.token, BEGIN.rank)
    async with Saves(str(tmp_path), make_leaving_master(stays_s=0), [].append) as saves:
        with saves._follow_save() as save:
            save.note_begun(BEGIN)
            unanswered = saves.spawn(save.ask(report), "report")
            assert await save.wait_for_outcome() == COMMITTED
            assert await unanswered == COMMITTED
            assert await save.ask(report) == COMMITTED


async def test_the_writer_of_a_save_that_is_given_up_is_not_waited_for_again(tmp_path):
    clock = asyncio.get_running_loop().time
    began = clock()
    ask_master = make_leaving_master(stays_s=0)

    async def ask(request, timeout=None):
        is_about_progress = isinstance(request, GetTimeSinceProgress)
        return 1000 if is_about_progress else await ask_master(request, timeout)

    async with Saves(str(tmp_path), ask, [].append) as saves:
        saves.spawn(imitate_writer(saves, WRITE_S), "writer")
        assert not await saves.drain(LIMIT_S, tells_user=False)
        await saves.wait_for_writers(LIMIT_S)
        assert clock() - began == pytest.approx(LIMIT_S)
