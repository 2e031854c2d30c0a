"""Declare what the master tells a job's status about weights and checkpoints."""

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
