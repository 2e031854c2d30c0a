"""Find the living process of an actor, and find out why a process has died.

The directory may lag behind what this process knows. So an address of a process that is known to be
dead is never used again, and a process whose link broke is called only once it is known to live.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from runtime.calls.discovery.directory import Directory, PeerAddress
from runtime.calls.discovery.fence import Fence
from runtime.calls.method import RESERVED_PREFIX

logger = logging.getLogger(__name__)

EXIT_CAUSE_TIMEOUT_S = 2.0
"""How long the calls of a broken link wait to learn the callee's exit cause."""

PING = RESERVED_PREFIX + "ping"
"""The method that every process answers at once."""

_POLL_INTERVAL_S = 0.05
"""The pause before the directory is asked the same question again."""

_MAX_REMEMBERED_DEATHS = 4096
"""Beyond this number of dead processes, the earliest one is forgotten."""


class Locator:
    """Looks actors up in the directory, and remembers which processes are dead."""

    def __init__(
        self,
        directory: Directory | None,
        on_death: Callable[[str, str], None],
        fence: Fence,
        confirmation_timeout_s: float,
    ) -> None:
        """Call `on_death(peer, cause)` for each death that a lookup discovers.

        `confirmation_timeout_s` is how long the job may take to declare a silent host lost.
        """
        self.directory = directory
        self.fence = fence
        self._confirmation_timeout_s = confirmation_timeout_s
        self._on_death = on_death
        self._exit_causes: dict[str, str] = {}
        self._exit_cause_lookups: dict[str, asyncio.Event] = {}
        """The processes whose exit cause is being fetched. The event is set when that ends."""

    def mark_dead(self, peer: str, cause: str) -> None:
        """Record that the process `peer` is certainly dead."""
        self._exit_causes[peer] = cause
        if len(self._exit_causes) > _MAX_REMEMBERED_DEATHS:
            earliest = next(iter(self._exit_causes))
            del self._exit_causes[earliest]
        if peer in self._exit_cause_lookups:
            self._exit_cause_lookups[peer].set()

    def is_dead(self, peer: str) -> bool:
        """Return whether the process `peer` is known to be dead."""
        return peer in self._exit_causes

    async def resolve_living(self, name: str) -> PeerAddress:
        """Return the address of the actor `name`. If its process is dead, wait for its restart.

        Raise what `Directory.resolve` raises.
        """
        assert self.directory is not None
        while True:
            address = await self.directory.resolve(name)
            if address.peer in self._exit_cause_lookups:
                await self._exit_cause_lookups[address.peer].wait()
            if address.peer not in self._exit_causes:
                return address
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def fetch_exit_cause(self, peer: str) -> str | None:
        """Return the exit cause of a process whose link broke, or None if it seems to live."""
        if peer in self._exit_causes or self.directory is None:
            return self._exit_causes.get(peer)
        if peer in self._exit_cause_lookups:
            await self._exit_cause_lookups[peer].wait()
            return self._exit_causes.get(peer)

        # The directory's answer ends the wait, and so does `mark_dead` if that comes sooner.
        lookup_ended = asyncio.Event()
        self._exit_cause_lookups[peer] = lookup_ended
        try:
            async with asyncio.timeout(EXIT_CAUSE_TIMEOUT_S), asyncio.TaskGroup() as group:
                query = group.create_task(self._query_exit_cause(peer), name=f"ask for {peer}")
                await lookup_ended.wait()
                query.cancel()
        except TimeoutError:
            logger.debug("the exit cause of %s is not known", peer)
        finally:
            del self._exit_cause_lookups[peer]
            lookup_ended.set()
        return self._exit_causes.get(peer)

    async def wait_for_death_confirmation(
        self, peer: str, ping: Callable[[], Awaitable[bool]], is_needed: Callable[[], bool]
    ) -> str | None:
        """Wait until a process whose link broke is declared dead, and return its exit cause.

        A host that reboots resets its connections long before its heartbeats are missed. Return
        None if the process answers a `ping`, or if the confirmation is overdue or no longer needed.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + self._confirmation_timeout_s
        while peer not in self._exit_causes and clock() < deadline and is_needed():
            if await ping():
                return None
            if await self.fetch_exit_cause(peer) is None:
                # Sleep, or this loop would spin if both the ping and the lookup fail at once.
                await asyncio.sleep(_POLL_INTERVAL_S)
        return self._exit_causes.get(peer)

    async def _query_exit_cause(self, peer: str) -> None:
        """Ask the directory why `peer` has exited, and end the lookup even if that fails."""
        assert self.directory is not None
        try:
            cause = await self.directory.fetch_exit_cause(peer)
            if cause is not None:
                self._on_death(peer, cause)
        except Exception as error:  # noqa: BLE001 - calls must end even if the directory fails
            logger.debug("the exit cause of %s is not known: %r", peer, error)
        if peer in self._exit_cause_lookups:
            self._exit_cause_lookups[peer].set()
