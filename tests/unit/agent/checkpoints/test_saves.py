"""The job's end waits for a save beyond `--drain-timeout`, while it makes progress."""

import asyncio

import pytest

from runtime.agent.checkpoints.saves import Saves
from runtime.agent.messages import DrainingEvent, MessageEvent
from runtime.control.commits.messages import GetTimeSinceProgress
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
    ("progress_until_s", "may_extend", "expected_s"),
    [
        pytest.param(WRITE_S, True, WRITE_S, id="progress"),
        pytest.param(130, True, 130 + 2 * LIMIT_S, id="a stall"),
        pytest.param(-1000, True, LIMIT_S, id="a stall long before the end"),
        pytest.param(WRITE_S, False, LIMIT_S, id="a scheduler"),
    ],
)
async def test_how_long_the_end_waits(tmp_path, progress_until_s, may_extend, expected_s):
    clock = asyncio.get_running_loop().time
    began = clock()
    events = []
    async with Saves(str(tmp_path), make_master(progress_until_s), events.append) as saves:
        has_ended = await saves.drain(LIMIT_S, may_extend=may_extend, tells_user=True)
        assert clock() - began == pytest.approx(expected_s)
    assert has_ended == (expected_s == WRITE_S)
    texts = [event.text for event in events if isinstance(event, MessageEvent)]
    assert "still being written" in texts[0]
    assert ["is given up" in text for text in texts[1:]] == ([] if has_ended else [True])


async def test_an_agent_that_leaves_the_words_to_the_master_still_holds_its_launcher(tmp_path):
    events = []
    async with Saves(str(tmp_path), make_master(WRITE_S), events.append) as saves:
        assert await saves.drain(LIMIT_S, may_extend=True, tells_user=False)
    assert all(isinstance(event, DrainingEvent) for event in events)
    assert sum(event.limit_s for event in events) >= WRITE_S


async def test_saves_do_not_count_as_ended_if_the_master_is_lost(tmp_path):
    async def ask(request, timeout=None):
        raise Closed("the master is gone")

    async with Saves(str(tmp_path), ask, [].append) as saves:
        assert not await saves.drain(LIMIT_S, may_extend=True, tells_user=True)
