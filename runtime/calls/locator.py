"""Where actors are and what became of processes: what the directory says, and what we know before it does.

The directory may lag behind: a process that we were told is dead is never looked at again, and one whose
link broke is called only after its fate was asked for.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from runtime.calls.directory import Directory, PeerAddress
from runtime.calls.fence import Fence
from runtime.calls.method import RESERVED_PREFIX

logger = logging.getLogger(__name__)

FATE_S = 2.0
"""How long a broken link's calls wait for the cause of the process's death."""

PING = RESERVED_PREFIX + "ping"
"""The method that every process answers at once."""

_LOOK_AGAIN_S = 0.05
_KEPT = 4096


class Locator:
    """Finds living processes. `lost(peer, cause)` is told of a death that was found out here.

    `verdict_s` is how long the job may take to declare a silent host lost.
    """

    def __init__(
        self,
        directory: Directory | None,
        lost: Callable[[str, str], None],
        fence: Fence,
        verdict_s: float,
    ) -> None:
        self.directory = directory
        self.fence = fence
        self._verdict_s = verdict_s
        self._lost = lost
        self._dead: dict[str, str] = {}
        self._doubtful: dict[str, asyncio.Event] = {}
        """Processes whose fate is being asked for; the event is set when it is known."""

    def died(self, peer: str, cause: str) -> None:
        """The process `peer` is dead, for certain."""
        self._dead[peer] = cause
        if len(self._dead) > _KEPT:
            del self._dead[next(iter(self._dead))]
        if peer in self._doubtful:
            self._doubtful[peer].set()

    def is_dead(self, peer: str) -> bool:
        """Has `died` been told of that process?"""
        return peer in self._dead

    async def living(self, name: str) -> PeerAddress:
        """Where the actor `name` is. Waits for its next start where it has died; raises what the
        directory raises."""
        assert self.directory is not None
        while True:
            address = await self.directory.resolve(name)
            if address.peer in self._doubtful:
                await self._doubtful[address.peer].wait()
            if address.peer not in self._dead:
                return address
            await asyncio.sleep(_LOOK_AGAIN_S)

    async def fetch_exit_cause(self, peer: str) -> str | None:
        """What a process died of whose link broke, None if it lives. `lost` is told if it is dead."""
        if peer in self._dead or self.directory is None:
            return self._dead.get(peer)
        if peer in self._doubtful:
            await self._doubtful[peer].wait()
            return self._dead.get(peer)
        known = self._doubtful[peer] = asyncio.Event()
        try:
            async with asyncio.timeout(FATE_S), asyncio.TaskGroup() as group:
                asking = group.create_task(self._ask(peer), name=f"ask for {peer}")
                await known.wait()
                asking.cancel()
        except TimeoutError:
            logger.debug("the fate of %s is not known", peer)
        finally:
            del self._doubtful[peer]
            known.set()
        return self._dead.get(peer)

    async def wait_for_verdict(
        self, peer: str, ping: Callable[[], Awaitable[bool]], is_wanted: Callable[[], bool]
    ) -> str | None:
        """Wait until a process whose link broke is declared dead, and return the cause.

        A host that reboots resets its connections long before its heartbeats are missed. Return
        None if the process answers a `ping`, if the verdict is overdue, or is not wanted any more.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._verdict_s
        while peer not in self._dead and clock() < deadline and is_wanted():
            if await ping():
                return None
            if await self.fetch_exit_cause(peer) is None:
                await asyncio.sleep(_LOOK_AGAIN_S)  # Both may have failed at once.
        return self._dead.get(peer)

    async def _ask(self, peer: str) -> None:
        assert self.directory is not None
        try:
            cause = await self.directory.fetch_exit_cause(peer)
            if cause is not None:
                self._lost(peer, cause)
        except Exception as error:  # noqa: BLE001 - whatever ails the directory, calls must end
            logger.debug("the fate of %s is not known: %r", peer, error)
        if peer in self._doubtful:
            self._doubtful[peer].set()
