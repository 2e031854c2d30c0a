"""A launch is a value: job and hosts in, a list of (host, role, rank, argv, env) out.

Nothing here starts anything or looks at the machine beyond what it is given (`Facts`); a plan can be
printed (`--dry-run --json`), compared and tested. Which instance goes to which host is decided in
`placement.py`; where options and files become a job and hosts, in `launcher/prepare.py`. Ports and incarnations
are not in a plan: the agent adds them when it starts a worker (`Start`, `worker_env`, `WorkerSpec`).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from runtime.job import (
    ActorInfo,
    JobSpec,
)


@dataclass(frozen=True)
class Host:
    """One host to launch on. `slots`: workers of an elastic role that fit there; None: find out."""

    name: str
    slots: int | None = None
    addr: str | None = None
    user: str | None = None
    port: int | None = None
    python: str | None = None
    role: str | None = None
    devices: tuple[int, ...] | None = None
    local: bool = True
    spare: bool | None = None


@dataclass(frozen=True)
class Launch:
    """One worker process to be. `env` holds only what we set, not what is inherited."""

    info: ActorInfo
    argv: tuple[str, ...]
    env: Mapping[str, str]


@dataclass(frozen=True)
class Plan:
    """A job on its hosts. `launches` is empty while hosts are still to join."""

    job_id: str
    job: JobSpec
    hosts: tuple[Host, ...]
    launches: tuple[Launch, ...]
    begin: Mapping[str, Any] = field(default_factory=dict)
    """What the control plane needs to place the job itself, now and when hosts change: nodes, roles, settings."""


@dataclass(frozen=True)
class Facts:
    """What the launcher found around it. `files` holds the text of every file that the options name.

    `job_id` is the id of this launch; `own_names` are the machine's
    host names and addresses; `env` is the environment that workers inherit. `found`: the CPUs and GPUs of
    other hosts, by name, once those have been asked; `masks`: their own `CUDA_VISIBLE_DEVICES`.
    """

    job_id: str
    cwd: str = "."
    python: str = "python"
    own_names: tuple[str, ...] = ()
    cpu_count: int = 1
    gpu_count: int = 0
    env: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    probed: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    masks: Mapping[str, str | None] = field(default_factory=dict)
    lost: frozenset[str] = frozenset()
    """Hosts that could not be reached."""
