"""Make all hosts of an embedded job wait for the held step that its last attempt is still writing.

A rank sees the late agent of the last attempt only if that is on its own host
(`processes/writers.py`). On a host that is new in this attempt, it would restore an older step than
the others. So the ranks tell each other in `runtime.init()` which hosts have a late agent, and the
new agent of such a host sets a key when the late one has ended.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress

from runtime.control.client import Ask
from runtime.control.commits.messages import WaitForSaves
from runtime.control.kv import PutKey, WatchKey
from runtime.control.state_machine import ControlRequest
from runtime.errors import RuntimeFault
from runtime.processes.writers import list_orphaned_paths

_POLL_INTERVAL_S = 0.1


class EarlierAttempt:
    """Delays the waits for saves until the agents of the previous attempt have ended.

    `late_nodes` maps a checkpoint's path to the one host that watches such a late agent.
    """

    def __init__(self, ask: Ask, late_nodes: Mapping[str, int]) -> None:
        self._ask = ask
        self._late_nodes = late_nodes

    async def ask[AnswerT](
        self, request: ControlRequest[AnswerT], timeout: float | None = None
    ) -> AnswerT:
        """Pass a request on to the master. A wait for a path's saves includes the late write."""
        path = request.path if isinstance(request, WaitForSaves) else None
        if path is not None and path in self._late_nodes:
            await self._ask(WatchKey(_make_key(path)), timeout)
        return await self._ask(request, timeout)

    async def watch_late_agents(self, node_rank: int) -> None:
        """Set the key of each path that this host watches, when its late agent has ended."""
        paths = {path for path, node in self._late_nodes.items() if node == node_rank}
        while paths:
            await asyncio.sleep(_POLL_INTERVAL_S)
            still_held = await asyncio.to_thread(list_orphaned_paths)
            for path in paths - still_held:
                with suppress(RuntimeFault):  # Without the master, nobody waits for the key.
                    await self._ask(PutKey(_make_key(path), True))
            paths &= still_held


def _make_key(path: str) -> str:
    return f"@earlier attempt/{path}"
