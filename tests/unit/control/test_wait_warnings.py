"""Which rank warns about a long wait, also when the node's loop cannot ask the master."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

import pytest

from runtime.base import waits
from runtime.control import wait_warnings
from tests.unit.control.cluster import actors, running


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


@pytest.mark.looptime
async def test_one_rank_of_a_role_warns_and_a_later_wait_warns_again() -> None:
    async with running(actors(("trainer", 2), ("rollout", 1))) as (_, workers):

        async def list_warning_workers(subject: str) -> list[str]:
            names: list[str] = []
            for worker in workers:
                role_filter = wait_warnings.RoleWarningFilter(worker.client, worker.info.role)
                log_warning = partial(names.append, worker.info.name)
                await role_filter._warn_if_first_in_role(subject, log_warning)
            return names

        assert await list_warning_workers("a") == ["trainer-0", "rollout-0"]
        assert await list_warning_workers("a") == []
        assert await list_warning_workers("b") == ["trainer-0", "rollout-0"]
        await asyncio.sleep(waits.WARN_AFTER_S)
        assert await list_warning_workers("a") == ["trainer-0", "rollout-0"]
