"""Part of a plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from runtime.job import (
    IDENTITY_ENV,
    ActorInfo,
    JobSpec,
    RoleSpec,
)
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.plan import Facts
from runtime.processes.tunables import make_tunables


class WorkerStart(NamedTuple):
    """What is known about a worker only when it starts."""

    incarnation: int = 0
    error_file: str = ""
    master_addr: str | None = None
    master_port: int | None = None


def plan_worker_envs(
    job: JobSpec, actors: Sequence[ActorInfo], seen: Mapping[str, str | None], facts: Facts
) -> dict[str, dict[str, str]]:
    """The variables that we set for some of the job's `actors`: those in `seen`, which has the mask of each."""
    on_host = Counter(info.host for info in actors)
    nodes = Counter(role for role, _ in {(info.role, info.node_rank) for info in actors})
    inherited, envs = make_tunables(facts.env), {}
    for number, info in enumerate(actors):
        if info.name not in seen:
            continue
        role = job.roles[info.role]
        mask = "" if role.resource.no_device and role.auto_visible_device else seen[info.name]
        env = {
            **_defaults(on_host[info.host], facts),
            **inherited,
            **job.global_env,
            **({} if mask is None else {MASK_VARIABLE: mask}),
            **role.env,
            **_identity(role, info, nodes[info.role], facts.job_id),
            "RUNTIME_GLOBAL_RANK": str(number),
            "RUNTIME_GLOBAL_WORLD_SIZE": str(len(actors)),
            **({"RUNTIME_ROLES": ",".join(job.roles)} if len(job.roles) > 1 else {}),
        }
        envs[info.name] = env | make_tunables(env)
    return envs


def _defaults(on_host: int, facts: Facts) -> dict[str, str]:
    """Variables that we set only where nobody else does."""
    wanted = {"PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}
    if on_host > 1:
        # As under torchrun: each of several workers would else start a thread per core.
        wanted["OMP_NUM_THREADS"] = "1"
    return {name: value for name, value in wanted.items() if name not in facts.env}


def _identity(role: RoleSpec, info: ActorInfo, nodes: int, job_id: str) -> dict[str, str]:
    """torchrun's variables, per role, and ours."""
    return {
        "RANK": str(info.rank),
        "LOCAL_RANK": str(info.local_rank),
        "WORLD_SIZE": str(info.world_size),
        "LOCAL_WORLD_SIZE": str(info.local_world_size),
        "NODE_RANK": str(info.node_rank),
        "GROUP_RANK": str(info.node_rank),
        "GROUP_WORLD_SIZE": str(nodes),
        "ROLE_NAME": role.name,
        "ROLE_RANK": str(info.rank),
        "ROLE_WORLD_SIZE": str(info.world_size),
        "TORCHELASTIC_MAX_RESTARTS": str(role.restart.max if role.restart.policy != "never" else 0),
        "TORCHELASTIC_RUN_ID": job_id,
        # Nobody but rank 0 itself serves the store at MASTER_PORT.
        "TORCHELASTIC_USE_AGENT_STORE": "False",
        "RUNTIME_JOB_ID": job_id,
        "RUNTIME_ROLE": role.name,
        "RUNTIME_ACTOR": info.name,
        "RUNTIME_HOST": info.host,
    }


_TASK_ENV = (
    {f"SLURM_{what}" for what in ("PROCID", "LOCALID", "NODEID", "NTASKS", "NPROCS", "GTIDS")}
    | {f"SLURM_{what}" for what in ("TASK_PID", "STEP_NUM_TASKS", "STEP_TASKS_PER_NODE")}
    | {f"OMPI_COMM_WORLD_{what}" for what in ("RANK", "SIZE", "LOCAL_RANK", "LOCAL_SIZE")}
    | {"PMI_RANK", "PMI_SIZE", "PMIX_RANK"}
)
"""Which task of `srun` or `mpirun` the launcher or an agent is."""


def make_worker_env(
    planned: Mapping[str, str], inherited: Mapping[str, str], start: WorkerStart
) -> dict[str, str]:
    """The whole environment of a worker: inherited, then planned, then what this start decides.

    Who an outer job says we are (its RANK, MASTER_PORT and so on) is not inherited. A master address
    or port in the plan is the user's choice and overrides the attempt's.
    """
    stale = IDENTITY_ENV | _TASK_ENV | {"MASTER_ADDR", "MASTER_PORT", "RUNTIME_JOB_KEY"}
    env = {name: value for name, value in inherited.items() if name not in stale}
    env |= planned
    env["TORCHELASTIC_RESTART_COUNT"] = str(start.incarnation)
    env["RUNTIME_INCARNATION"] = str(start.incarnation)
    if start.error_file:
        env["TORCHELASTIC_ERROR_FILE"] = start.error_file
    decided = {
        "MASTER_ADDR": planned.get("MASTER_ADDR", start.master_addr),
        "MASTER_PORT": planned.get("MASTER_PORT", start.master_port),
    }
    return env | {name: str(value) for name, value in decided.items() if value is not None}
