"""Declare what a `JobInspector` asks of the `HostInspector` in each agent."""

from __future__ import annotations

from runtime.base.messages import Request
from runtime.diagnosis.look_packing import PackedLook
from runtime.diagnosis.looks import WorkerActivity
from runtime.diagnosis.slowness.arrival_times import (
    ClockOffset,
    StepWaits,
    WorldSummary,
    WorldTimes,
)

METHOD = "agent.inspect"


class ListActivity(Request[list[WorkerActivity]], tag="activity"):
    """Ask for the activity of the host's workers. This does not disturb them."""


class LookAtWorkers(Request[PackedLook], tag="look"):
    """Ask for a look at the host's workers with these names."""

    names: list[str]
    children: bool
    watchers_only: bool


class SummarizeArrivals(Request[dict[str, WorldSummary]], tag="arrivals"):
    """Have the host read its workers' flight recorders, and ask for a summary."""

    clock: ClockOffset


class MeasureWaits(Request[dict[str, list[StepWaits]]], tag="waits"):
    """Ask how long the workers have waited in the collectives that the host has just summarized."""

    times_by_world: dict[str, WorldTimes]


class ReadClock(Request[float], tag="clock"):
    """Ask for the host's time of day, in seconds since the epoch."""


class KillWorker(Request[bool], tag="kill"):
    """Kill one incarnation of a worker. The answer says whether it was running."""

    name: str
    incarnation: int
    cause: str
    evidence: str


InspectorRequest = (
    ListActivity | LookAtWorkers | SummarizeArrivals | MeasureWaits | ReadClock | KillWorker
)
