"""Declare a plan, and the hosts and facts from which `planning.py` makes it.

A plan lists the host, command line and environment of each worker. It has no ports and no
incarnations. The agent adds those when it starts a worker (`worker_env.py`, `worker_spec.py`).
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from dataclasses import dataclass, field

from runtime.job import ActorInfo, JobSpec
from runtime.plan.job_setup import JobSettings, JobSetup


@dataclass(frozen=True)
class Host:
    """One host to launch on."""

    name: str
    slots: int | None = None
    """How many workers of an elastic role fit there. None means that this is to be found out."""
    addr: str | None = None
    """The address at which the other hosts reach it, if the user has given one."""
    user: str | None = None
    """The user for ssh."""
    port: int | None = None
    """The port for ssh."""
    python: str | None = None
    """The interpreter to use there."""
    role: str | None = None
    """The role for which the host is kept."""
    devices: tuple[int, ...] | None = None
    """The slots that `--include` or `--exclude` has picked. None means all."""
    local: bool = True
    """Whether the launcher runs on this host."""
    spare: bool | None = None
    """Whether the host stays idle until it replaces another one."""


@dataclass(frozen=True)
class Launch:
    """One worker process that is to be started."""

    info: ActorInfo
    argv: tuple[str, ...]
    env: Mapping[str, str]
    """The variables that we set, without those that the worker inherits."""


@dataclass(frozen=True)
class Plan:
    """A job on its hosts."""

    job_id: str
    job: JobSpec
    hosts: tuple[Host, ...]
    launches: tuple[Launch, ...]
    """The job's workers. This is empty while hosts are still to join."""
    begin: JobSetup = field(default_factory=lambda: JobSetup(JobSettings(), nodes=[], roles=[]))
    """The description with which the control plane places the job, now and when hosts change."""
    derived_preloads: frozenset[str] = frozenset()
    """The roles whose `preload` was derived from their source, and not given by the user."""
    uses_runtime: bool = True
    """False if no role's source shows a use of this package. A worker that uses it all the same
    imports it by itself.
    """


class LaunchKind(enum.Enum):
    """Who starts a job's hosts. `launcher/launch_kind.py` decides that, once for each launch."""

    HOSTS = enum.auto()
    """This launcher starts the hosts that the user has named, or only this machine."""
    ALLOCATION = enum.auto()
    """This launcher starts the nodes of the Slurm allocation that it runs in."""
    SUBMISSION = enum.auto()
    """This launcher has `sbatch` make an allocation, and run another launcher in it."""
    PER_NODE = enum.auto()
    """Each node has a launcher of its own, as with torchrun."""
    JOINING = enum.auto()
    """This launcher adds its machine to a running job."""


@dataclass(frozen=True)
class Facts:
    """What the launcher has found out about its surroundings. Planning looks at nothing else."""

    job_id: str
    cwd: str = "."
    python: str = "python"
    own_names: tuple[str, ...] = ()
    """The names and addresses of the launcher's host."""
    cpu_count: int = 1
    gpu_count: int = 0
    env: Mapping[str, str] = field(default_factory=dict)
    """The environment that workers inherit."""
    job_key: str = field(default="", repr=False)
    """The secret that nodes must know to meet at a rendezvous endpoint, or "" if there is none."""
    files: Mapping[str, str] = field(default_factory=dict)
    """By path, the text of every file that the options name."""
    probed: Mapping[str, tuple[int, int]] = field(default_factory=dict)
    """By name, the numbers of CPUs and GPUs of the other hosts that have been asked."""
    masks: Mapping[str, str | None] = field(default_factory=dict)
    """By name, the `CUDA_VISIBLE_DEVICES` of those hosts."""
    lost: frozenset[str] = frozenset()
    """The hosts that could not be reached."""
    launch_kind: LaunchKind = LaunchKind.HOSTS
    slurm_job: str = ""
    """The line of `scontrol show job` about the allocation that we run in, or "" if unknown."""
    slurm_version: str = ""
    """The version of that Slurm, such as "24.11.5", or "" if unknown."""
