"""Declare what the master tells a job's status about weights, checkpoints and reports."""

from __future__ import annotations

from typing import NamedTuple


class ReplicaStatus(NamedTuple):
    """Which version of some weights one replica has, such as an inference engine."""

    workers: tuple[str, ...]
    version: int | None
    """None before the first update, and after a rank was lost or a transfer has broken off."""
    lag: int | None
    """The newest version minus `version`.

    It is None if that says nothing, since the senders have repeated a version or have gone back.
    """


class WeightsStatus(NamedTuple):
    """The newest version of the weights that users call `name`, and their receivers."""

    name: str
    version: int | None
    """None until all senders have published one."""
    replicas: tuple[ReplicaStatus, ...]


class CheckpointStatus(NamedTuple):
    """The checkpoint that a role has last committed, or reported with `notify_checkpoint`."""

    role: str
    step: int
    path: str
    age_s: float


class LastReport(NamedTuple):
    """The step and the metrics that a worker had reported when it ended."""

    role: str
    rank: int
    step: int | None
    metrics: dict[str, float]


def choose_last_report(earlier: LastReport, later: LastReport) -> LastReport:
    """Return the one of a role's two reports that says best how far the role has come."""
    # A worker's later process wins even with a lower step, since a restart has lost the others.
    if earlier.rank == later.rank:
        return later

    def rate(report: LastReport) -> tuple[bool, int, int]:
        # Prefer a report with metrics, since many programs report those on one rank only.
        return bool(report.metrics), report.step or 0, -report.rank

    return max(earlier, later, key=rate)
