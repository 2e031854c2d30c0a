"""The job's end waits for a held step beyond `--drain-timeout`, while it makes progress."""

import asyncio

import pytest

from runtime.agent.checkpoints.saves import Saves
from runtime.control.commits.messages import GetHeldProgress

pytestmark = [pytest.mark.looptime, pytest.mark.may_block]

LIMIT_S = 60
WRITE_S = 500


@pytest.mark.parametrize(
    ("progress_until_s", "may_extend", "expected_s"),
    [
        pytest.param(WRITE_S, True, WRITE_S, id="progress"),
        pytest.param(130, True, 4 * LIMIT_S, id="a stall"),
        pytest.param(WRITE_S, False, LIMIT_S, id="a scheduler"),
        pytest.param(None, True, LIMIT_S, id="no held step"),
    ],
)
async def test_how_long_the_end_waits(tmp_path, progress_until_s, may_extend, expected_s):
    clock = asyncio.get_running_loop().time
    began = clock()

    async def ask(request, timeout=None):
        if isinstance(request, GetHeldProgress):
            return progress_until_s and min(int(clock() - began), progress_until_s)
        return await asyncio.sleep(WRITE_S)

    events = []
    async with Saves(str(tmp_path), ask, events.append) as saves:
        await saves.drain(LIMIT_S, of_all=True, may_extend=may_extend)
        assert clock() - began == pytest.approx(expected_s)
    assert ("is given up" in events[-1].text) == (expected_s < WRITE_S)
