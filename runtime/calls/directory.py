"""What a process knows about the others of its job: who is planned, where they are, what became of them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from runtime.job import ActorInfo


class PeerAddress(NamedTuple):
    """One process start of an actor: where it listens, and who it is."""

    peer: str
    """Id of the process: "<actor name>.<incarnation>"."""
    address: str
    role: str = ""
    rank: int = -1
    host: str = ""
    incarnation: int = 0


class Directory(Protocol):
    """Implemented by `control.client`."""

    def roles(self) -> Mapping[str, list[ActorInfo]]:
        """Every planned actor by role, in rank order: known from the plan, running or not."""
        ...

    async def resolve(self, name: str) -> PeerAddress:
        """Where the actor `name` is. Waits while it starts or restarts; raises `PeerLostError` when it
        is gone for good, `MisuseError` (listing what there is) when the job has no such actor."""
        ...

    async def fetch_exit_cause(self, peer: str) -> str | None:
        """After a link broke: the cause of that process's death in words ("SIGKILL", "exit 1"), once it
        is known (bounded by about two seconds), or None if it is alive as far as anybody knows."""
        ...
