"""Declare how a process looks up the others of its job: their plan, addresses and exit causes."""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple, Protocol

from runtime.job import ActorInfo, parse_actor_name

CAUSE_LEFT = "left"
"""The exit cause of a process that has left the job because its program returned."""

CAUSE_UNKNOWN = "connection lost"
"""The `PeerLostError.cause` of a call whose link has ended while its callee may still live."""
CLEAN_EXIT_CAUSES = (CAUSE_LEFT, "exit 0")


def advise_on_clean_exit(*causes: str | None) -> str:
    """Return the end of a failed call's message if a callee has ended without an error, or ""."""
    if not any(cause in CLEAN_EXIT_CAUSES for cause in causes):
        return ""
    return (
        ". A worker answers calls only until it ends. If it runs a script, keep it alive for its "
        "callers: end every worker's script with runtime.barrier('done')"
    )


def get_actor_name(peer: str) -> str:
    """Return the name of the actor, such as "trainer-0", whose process is `peer`."""
    return peer.rpartition(".")[0] or peer


@lru_cache(maxsize=4096)
def get_role_name(peer: str) -> str:
    """Return the role, such as "trainer", of the process `peer`."""
    return parse_actor_name(get_actor_name(peer)).role


class PeerAddress(NamedTuple):
    """The identity of one process, and the address at which it listens."""

    peer: str
    """The id of the process: "<actor name>.<incarnation>"."""
    address: str
    role: str = ""
    rank: int = -1
    host: str = ""
    incarnation: int = 0


class Directory(Protocol):
    """The job's knowledge of its actors. `control.client.ControlClient` implements it."""

    def roles(self) -> Mapping[str, list[ActorInfo]]:
        """Return every planned actor, whether it runs or not, by role and in rank order."""
        ...

    async def resolve(self, name: str) -> PeerAddress:
        """Return the address of the actor `name`, and wait for it while it starts or restarts.

        Raise `PeerLostError` if it is gone for good, and `MisuseError` if there is no such actor.
        """
        ...

    async def fetch_exit_cause(self, peer: str) -> str | None:
        """Return why a process whose link broke has died, such as "SIGKILL" or "exit 1".

        Return None if nobody has reported its death within about two seconds.
        """
        ...

    async def is_elastic(self, role: str) -> bool:
        """Return whether `role` is elastic, or False if that cannot be found out."""
        ...
