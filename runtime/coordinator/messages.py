"""Declare the requests to a coordinator's registry of workers, and their answers."""

from __future__ import annotations

from typing import Any, Literal, NamedTuple

import msgspec

from runtime.base.messages import Payload
from runtime.base.version import UNSTATED
from runtime.base.wait_records import OpenWait
from runtime.control.events import MemberChanged
from runtime.control.state_machine import ControlRequest

RankState = Literal["expected", "running", "gone", "awaited", "removed"]
"""A rank is "expected" until a worker first registers for it, then "running", and then "gone".

When one worker comes back, the other ranks that are gone become "awaited". They are probably being
restarted too, so barriers wait for them again. A new run makes the ranks of the last "removed".
"""


class RegisteredRank(Payload):
    """What the coordinator knows about one rank."""

    rank: int
    state: RankState
    worker_id: str | None = None
    peer: str | None = None
    """The process that has registered last for this rank."""
    cause: str | None = None
    """Why the rank's last process is gone."""
    about: dict[str, Any] = msgspec.field(default_factory=dict)
    """What the worker has said about its host."""


class Registration(NamedTuple):
    """The rank and the world size that a worker gets when it registers."""

    rank: int
    world_size: int


class EpochMembers(NamedTuple):
    """The workers that share a dataset in one epoch."""

    ids: list[str]
    """The ids of all ranks, in rank order."""
    absent: list[str]
    """The ids of the workers that take no part in this epoch."""


class WorkerChanged(MemberChanged, tag="member"):
    """A rank at a coordinator has a new state. The worker's id is for the coordinator's log."""

    worker_id: str = ""


class _RegistryRequest[AnswerT](ControlRequest[AnswerT]):
    """A request to the registry of workers."""

    state_machine = "workers"


class GreetCoordinator(_RegistryRequest[str | None], tag="hello"):
    """Opens a connection. The answer is the coordinator's version, or None from an old one.

    Other versions read this request, so its form must not change.
    """

    version: str = UNSTATED


class RegisterWorker(_RegistryRequest[Registration], tag="register"):
    """Takes a rank for the caller. It replaces a process that has registered with the same id."""

    worker_id: str
    rank: int | None = None
    """The rank to take. None means the id's earlier rank, or else any free one."""
    world_size: int | None = msgspec.field(default=None, name="world")
    """The number of ranks. None means that of the current run, or else 1."""
    about: dict[str, Any] = msgspec.field(default_factory=dict)


class LeaveCoordinator(_RegistryRequest[None], tag="leave"):
    """Gives up the caller's rank."""


class GetEpochMembers(_RegistryRequest[EpochMembers], tag="members"):
    """Asks who takes part in an epoch. The first request for an epoch fixes the answer."""

    epoch: str
    """A key that names a dataset and one of its epochs."""


class WaitForAllRanks(_RegistryRequest[None], tag="gathered"):
    """Waits until every rank has registered at least once."""

    read_only = True

    def describe_wait(self, on: tuple[str, ...] = ()) -> OpenWait:
        """Describe the wait for the other ranks. A coordinator does not know them as workers."""
        return OpenWait("barrier", "all ranks to register at the coordinator", on)


class ListRanks(_RegistryRequest[list[RegisteredRank]], tag="list"):
    """Asks for all ranks, in order."""

    read_only = True


RegistryRequest = (
    GreetCoordinator
    | RegisterWorker
    | LeaveCoordinator
    | GetEpochMembers
    | WaitForAllRanks
    | ListRanks
)
