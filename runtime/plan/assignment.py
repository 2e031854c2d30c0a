"""What an agent is told."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from runtime.config import Config
from runtime.job import ActorInfo, JobSpec
from runtime.processes.output import OutputSettings


class EmbeddedRanks(NamedTuple):
    """The ranks of this host that somebody else has started: their processes by local rank."""

    pids: tuple[int, ...]
    actors: tuple[ActorInfo, ...]
    """Those of all hosts."""


@dataclass(frozen=True)
class Assignment:
    """Everything an agent needs to know; it travels pickled over the agent's private pipe.

    `job.config` is pickled bytes, which only workers open. `job_dir` is for the job's
    sockets; `log_dir` is the folder above the jobs' folders (or `disks.DEFAULT_LOGS`);
    `env` what workers inherit; `settings` those of `--config`. Times are seconds.

    Of a job of several hosts: `node_rank` is the host's place in the plan (-1: it joins later), `address` the IP address that
    the others reach it by ("" on one-host jobs: no TCP at all), `accept_from` those of all hosts of the
    job and of the launcher (none: hosts may join), `security` a `transport.security.Security`. `detached`: the agent goes on when
    its input ends; `embedded`: somebody else starts the workers. `clock_ahead_s`: how far the host's clock is
    ahead of the launcher's, which tells the times of the job.
    """

    job_id: str
    job: JobSpec
    host: str
    job_dir: str
    log_dir: str
    workdir: str
    env: Mapping[str, str]
    output: OutputSettings = field(default_factory=OutputSettings)
    transport: Literal["auto", "zmq"] = "auto"
    arena: int | None = None
    shutdown_timeout_s: float = 10.0
    port_range: tuple[int, int] | None = None
    settings: Config = field(default_factory=Config)
    node_rank: int = 0
    address: str = ""
    accept_from: tuple[str, ...] = ()
    security: tuple[bytes, bytes, frozenset[bytes]] | None = field(default=None, repr=False)
    detached: bool = False
    embedded: EmbeddedRanks | None = None
    drain_timeout_s: float = 60.0
    notice_s: float = 60.0
    """The workers' time after a scheduler's signal."""
    clock_ahead_s: float = 0.0
    path: tuple[str, ...] = ()
    """The `shipping.get_import_path` of the program that has started the job."""
    stdin: Mapping[str, int] = field(default_factory=dict)
    """By worker, a descriptor of the agent's that is its standard input."""
    first_host: str = ""
    """The host that has the control plane at first."""
    mask: str | None = None
    """The `plan.picked_mask` of this host."""
    ports: tuple[str, ...] = ()
    """The user's `MASTER_PORT` ("": none) of each elastic role whose rank 0 is on this host."""
    entry: Mapping[str, Any] = field(default_factory=dict)
    """What the agent first tells the control plane: `Plan.begin` on the first host, its own node on one that joins."""
    control: tuple[str, str] | None = None
    """For a host that joins: the first agent, and its address."""
    hello: Mapping[str, Any] = field(default_factory=dict)
    """The first host's greeting: a host that joins must have the same versions."""
    slots: int | None = None
    """The first host's slots, for a host that joins."""
    endpoint: tuple[str, int] | None = None
    """Where the first agent listens for hosts that join."""
    traceless: bool = False
    """No record of the job is written, on any host."""

    @property
    def log_folder(self) -> str:
        """The job's own."""
        return os.path.join(self.log_dir, self.job_id)
