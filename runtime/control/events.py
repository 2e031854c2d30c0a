"""Declare the events that the control plane itself acts on, and those of its replication.

Events that concern only one state machine and its listeners are declared with that state machine.
"""

from __future__ import annotations

from typing import Any

from runtime.control.state_machine import Event


class AgentJoined(Event, tag="agent"):
    """An agent has joined. From now on the master expects its heartbeats.

    At a standing coordinator each worker counts as an agent, and only `peer` is set.
    """

    peer: str
    node: int = -1
    address: str = ""
    host: str = ""
    is_witness: bool = False


class ProcessLost(Event, tag="lost"):
    """A process has ended or was given up. It is fenced: its later requests are refused."""

    peer: str
    cause: str


class MayStillRun(Event, tag="may still run"):
    """The event that a process was lost with its host. Nobody saw it end, so its requests are
    refused for ever.
    """

    peer: str


class JobEnded(Event, tag="ended"):
    """The job has ended."""


class ItemsLost(Event, tag="items lost"):
    """Items of a queue will never reach a reader, so the job must not succeed."""

    reason: str
    dead_owner: str = ""
    """The worker whose end has taken the items with it, if that is the cause."""


class NameVacated(Event, tag="vacated"):
    """The owner of a name has died and does not restart, so another process has to stand in."""

    name: str
    last_owner: str
    vacancy: Any
    """The settings that the next owner needs, such as the limits of a queue."""


class MemberChanged(Event, tag="member"):
    """An actor has a new state or a new process. The state "removed" means that it is forgotten."""

    name: str
    role: str
    state: str
    peer: str
    """The name of the actor's newest process. It is empty before the first start."""
    gone: bool
    """True if the actor has ended and will not be restarted."""
    cause: str = ""
    """Why its last process ended."""
    is_missing: bool = False
    """True while the actor has no host and its role goes on without it, as `min_total` allows."""


class MasterElected(Event, tag="master"):
    """This replica has learned that the agent `peer` is the master of a newer view."""

    view: int
    peer: str


class VotersChanged(Event, tag="voters"):
    """The event that a majority has confirmed a new list of voters, the agents that elect the
    master.
    """

    view: int
    voters: list[str]
