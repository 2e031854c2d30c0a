"""Declare the events of the membership, except those that `control/events.py` has."""

from __future__ import annotations

from runtime.control.failures import Death
from runtime.control.membership.records import JobNode
from runtime.control.state_machine import Event


class MessageEvent(Event, tag="message"):
    """The master or an agent has a line for the user."""

    text: str
    is_for_whole_job: bool = False
    """Whether the text is shown only once, however many hosts send it."""


class JobBegun(Event, tag="begun"):
    """The event that the job has its hosts and its workers are being started. A new master emits it
    again.
    """


class JobTimedOut(Event, tag="timed out"):
    """The event that `--timeout` has begun to stop the job."""


class HostsChanged(Event, tag="hosts"):
    """The event that the job's hosts or placement have changed, so the job record, by which
    commands find hosts and logs, must be rewritten.
    """

    nodes: list[JobNode]
    placed: dict[str, int]
    """By the name of each actor that runs or is about to, the number of its node."""


class ActorsRestarting(Event, tag="restarting"):
    """A gang, or a single actor, is started again."""

    role: str
    names: list[str]
    hosts: list[str]
    attempt: int
    """How many restarts are used up, including this one if it follows a failure."""
    max: int | float
    """How many restarts are allowed."""
    failure: Death | None
    """The failure that has caused the restart. None means that the restart uses up none."""
    together_with: str = ""
    """The role whose restart has led to this one."""
    is_routine: bool = False
    """Whether a service restarts that answers calls, and so may do this any number of times."""
