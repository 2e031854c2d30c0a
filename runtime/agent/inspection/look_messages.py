"""Declare what a `JobInspector` asks of the `HostInspector` in each agent."""

from __future__ import annotations

from runtime.base.messages import Request
from runtime.diagnosis.look_packing import PackedLook
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.worker_state import Arrivals

METHOD = "agent.inspect"


class ListActivity(Request[list[WorkerActivity]], tag="activity"):
    """Ask for the activity of the host's workers. This does not disturb them."""


class LookAtWorkers(Request[PackedLook], tag="look"):
    """Ask for a look at the host's workers with these names."""

    names: list[str]
    children: bool
    watchers_only: bool


class ListArrivals(Request[dict[str, list[Arrivals]]], tag="arrivals"):
    """Ask when each worker has entered its recent collectives."""

    max_count: int
    """How many of its newest collectives each worker contributes at most."""


class ReadClock(Request[float], tag="clock"):
    """Ask for the host's time of day, in seconds since the epoch."""


class KillWorker(Request[bool], tag="kill"):
    """Kill one incarnation of a worker. The answer says whether it was running."""

    name: str
    incarnation: int
    cause: str
    evidence: str


InspectorRequest = ListActivity | LookAtWorkers | ListArrivals | ReadClock | KillWorker
