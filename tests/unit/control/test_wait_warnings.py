"""Warnings about long waits when the node's loop cannot ask the master."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from typing import Any, cast

import pytest

from runtime.base import waits
from runtime.control import wait_warnings


class WarningRecorder(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.messages: list[str] = []
        self.has_message = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        self.messages.append(record.getMessage())
        self.has_message.set()


@pytest.fixture
def recorder() -> Iterator[WarningRecorder]:
    handler = WarningRecorder()
    waits.logger.addHandler(handler)
    yield handler
    waits.logger.removeHandler(handler)


def test_a_wait_that_blocks_the_nodes_loop_warns_once_while_it_lasts(
    recorder: WarningRecorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_warnings, "_LOOP_TIMEOUT_S", 0.01)

    async def block_the_loop() -> None:
        # No client is needed, since the master must not be asked.
        async with wait_warnings.RoleWarningFilter(cast(Any, None), "trainer"):
            with waits.Wait() as wait:
                wait.warn("step 3 to be saved")
                assert recorder.has_message.wait(30)
                # Now the loop gets to the warning, too.
                await asyncio.sleep(0.01)

    asyncio.run(block_the_loop())
    assert recorder.messages == ["still waiting after 10 s: step 3 to be saved"]
