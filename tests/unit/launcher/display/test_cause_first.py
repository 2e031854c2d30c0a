"""The news of a kill overtakes the tracebacks that it has caused."""

from __future__ import annotations

import asyncio

import pytest

from runtime.launcher.display.cause_first import CauseFirstQueue
from runtime.launcher.session import LaunchEvent

TRACEBACK = LaunchEvent("stderr", data=b"[w 0] Traceback (most recent call last):\n")
LINE = LaunchEvent("stdout", data=b"[w 2] loss\n")
KILL = LaunchEvent("exited", "SIGKILL", "w-1", was_killed=True)
CAUSE = LaunchEvent("message", "w-1 was killed (SIGKILL)")
RESTART = LaunchEvent("restarting", "w-1 failed (SIGKILL)")


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([TRACEBACK, LINE, KILL], [CAUSE, TRACEBACK, LINE, KILL]),
        ([KILL, LINE, TRACEBACK], [KILL, LINE, CAUSE, TRACEBACK]),
        ([KILL, RESTART, TRACEBACK], [KILL, RESTART, TRACEBACK]),
        ([LINE, KILL], [LINE, KILL]),
    ],
)
async def test_the_cause_is_named_once_before_a_traceback(
    events: list[LaunchEvent], expected: list[LaunchEvent]
) -> None:
    shown: list[LaunchEvent] = []
    queue = CauseFirstQueue(shown.append)
    for event in events:
        queue.put(event)
    queue.flush()
    assert shown == expected


async def test_without_a_kill_the_output_goes_on_by_itself() -> None:
    shown: asyncio.Queue[LaunchEvent] = asyncio.Queue()
    queue = CauseFirstQueue(shown.put_nowait)
    queue.put(TRACEBACK)
    queue.put(LINE)
    assert shown.empty()
    assert [await shown.get(), await shown.get()] == [TRACEBACK, LINE]
