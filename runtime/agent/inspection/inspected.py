"""Declare what an inspector needs from `supervisor.py`, or for adopted ranks from `adopted.py`."""

from __future__ import annotations

from typing import NamedTuple, Protocol

import msgspec

from runtime.plan.worker_spec import WorkerSpec


class ServerHealth(msgspec.Struct):
    """The findings of a server's health checks, which its `ServerWatch` keeps up to date."""

    address: tuple[str, int] | None = None
    """The IP address and the port, once the server is ready."""
    unanswered_since: float | None = None
    """When the first check began that the server has not answered, by the monotonic clock."""


class InspectedWorker(NamedTuple):
    """A worker process that runs on this host. The times are those of the monotonic clock."""

    spec: WorkerSpec
    pid: int
    started_at: float
    output_at: float | None = None
    """When the worker has last printed something, if it has and its output comes to this agent."""
    server: ServerHealth | None = None


class WorkerSupervisor(Protocol):
    """The part of an agent that knows the worker processes of its host."""

    def list_inspected_workers(self) -> list[InspectedWorker]:
        """Return the worker processes that run on this host."""

    def kill_with_cause(self, name: str, incarnation: int, cause: str, evidence: str) -> bool:
        """Kill a worker, and report that as its failure. Return False if it does not run here."""
