"""Compute the environment variables of workers.

The plan has the variables that are known in advance (`plan_worker_envs`). When an agent starts a
worker, it adds the inherited ones and those of that start (`make_worker_env`).

A worker starts with its whole environment set, as under torchrun. The agent of rank 0 chooses the
port of the process group only at that start, since one that was chosen hours ago may be taken.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from runtime.base import ray_path
from runtime.base.user_program import start_variables
from runtime.job import ActorInfo, JobSpec, RoleSpec
from runtime.job.restarts import resolve_restart
from runtime.job.servers import (
    IP_VARIABLE,
    PORT_VARIABLE,
    TOKEN_VARIABLE,
    bypass_proxy,
    make_url_env,
)
from runtime.job.validation import IDENTITY_ENV
from runtime.plan.devices import MASK_VARIABLE, VIRTUAL_LOCAL_RANK_VARIABLE, parse_mask
from runtime.plan.plan import Facts
from runtime.processes.tunables import make_tunables

_SCHEDULER_TASK_VARIABLES = {
    "SLURM_PROCID",
    "SLURM_LOCALID",
    "SLURM_NODEID",
    "SLURM_NTASKS",
    "SLURM_NPROCS",
    "SLURM_GTIDS",
    "SLURM_TASK_PID",
    "SLURM_STEP_NUM_TASKS",
    "SLURM_STEP_TASKS_PER_NODE",
    "OMPI_COMM_WORLD_RANK",
    "OMPI_COMM_WORLD_SIZE",
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "OMPI_COMM_WORLD_LOCAL_SIZE",
    "PMI_RANK",
    "PMI_SIZE",
    "PMIX_RANK",
}
"""The variables that say which task of `srun` or `mpirun` the launcher or an agent is."""

UNINHERITED_VARIABLES = (
    IDENTITY_ENV
    | _SCHEDULER_TASK_VARIABLES
    | {"MASTER_ADDR", "MASTER_PORT", "RUNTIME_JOB_KEY", "RUNTIME_DASHBOARD_TOKEN", TOKEN_VARIABLE}
)
"""The variables that describe an outer job, or hold a secret. No worker inherits them."""

# A role sets these variables to get the effect of one of the launcher's flags. RUNTIME_ROLE_LABEL
# reaches the worker as ROLE_NAME. RUNTIME_AS_DEEPSPEED, like RUNTIME_VIRTUAL_LOCAL_RANK, is applied
# and removed from the worker's environment only if its role has `rank_variables`. Otherwise it is
# passed on unchanged.
DEEPSPEED_VARIABLE = "RUNTIME_AS_DEEPSPEED"
ROLE_LABEL_VARIABLE = "RUNTIME_ROLE_LABEL"


class WorkerStart(NamedTuple):
    """The facts about a worker that are known only when it starts."""

    incarnation: int = 0
    error_file: str = ""
    master_addr: str | None = None
    master_port: int | None = None
    listen_on: tuple[str, int] | None = None
    """For a server, the IP address and the port on which it is to listen."""
    server_urls: Mapping[str, Sequence[str]] | None = None
    """For a client, the URLs of each server role that it has waited for."""
    rank_variables: bool = True
    """The `RoleSpec.rank_variables` of the worker's role."""
    server_token: str = ""
    """The secret by which the job's servers can recognize its workers."""


def plan_worker_envs(
    job: JobSpec, actors: Sequence[ActorInfo], masks: Mapping[str, str | None], facts: Facts
) -> dict[str, dict[str, str]]:
    """Return, by name, the variables that we set for some of the job's `actors`.

    `masks` selects those actors. It has the `CUDA_VISIBLE_DEVICES` of each, or None to set none.
    """
    workers_on_host = Counter(info.host for info in actors)
    role_nodes = {(info.role, info.node_rank) for info in actors}
    node_counts = Counter(role for role, _ in role_nodes)
    inherited_tunables = make_tunables(facts.env)

    envs = {}
    for global_rank, info in enumerate(actors):
        if info.name not in masks:
            continue
        role = job.roles[info.role]
        mask = masks[info.name]
        if role.resource.no_device and role.auto_visible_device:
            mask = ""

        # Each of these steps overrides the earlier ones.
        env = _make_default_env(role, workers_on_host[info.host], facts)
        env.update(inherited_tunables)
        env.update(job.global_env)
        if mask is not None:
            env[MASK_VARIABLE] = mask
        env.update(role.env)
        if role.rank_variables:
            env.update(_make_torchrun_env(job, info, node_counts[info.role], facts.job_id))
        if ROLE_LABEL_VARIABLE in env:
            env["ROLE_NAME"] = env.pop(ROLE_LABEL_VARIABLE)
        env["RUNTIME_JOB_ID"] = facts.job_id
        env["RUNTIME_ROLE"] = role.name
        env["RUNTIME_ACTOR"] = info.name
        env["RUNTIME_HOST"] = info.host
        env["RUNTIME_GLOBAL_RANK"] = str(global_rank)
        env["RUNTIME_GLOBAL_WORLD_SIZE"] = str(len(actors))
        if len(job.roles) > 1:
            env["RUNTIME_ROLES"] = ",".join(job.roles)
        env.update(make_tunables(env))
        envs[info.name] = env
    return envs


def _make_default_env(role: RoleSpec, workers_on_host: int, facts: Facts) -> dict[str, str]:
    """Return the variables that we set only if the launcher's environment lacks them."""
    defaults = {"PYTHONUNBUFFERED": "1", "PYTHONFAULTHANDLER": "1"}
    # Leave out the two variables below if we stand in for the `deepspeed` launcher. That launcher
    # sets neither by default, and DeepSpeed's CPU optimizer needs more than one thread.
    follows_torchrun = DEEPSPEED_VARIABLE not in role.env
    if follows_torchrun and workers_on_host > 1:
        # torchrun does the same. Otherwise each worker would start a thread for each core.
        defaults["OMP_NUM_THREADS"] = "1"
    if follows_torchrun and role.kind == "elastic":
        # As under torchrun, a failed collective aborts its communicator before the worker ends.
        defaults["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "1"
    return {name: value for name, value in defaults.items() if name not in facts.env}


def _make_torchrun_env(
    job: JobSpec, info: ActorInfo, node_count: int, job_id: str
) -> dict[str, str]:
    """Return the variables by which torchrun identifies a worker, with ranks counted per role."""
    restart = resolve_restart(job, job.roles[info.role])
    max_restarts = 0 if restart.policy == "never" else restart.max
    return {
        "RANK": str(info.rank),
        "LOCAL_RANK": str(info.local_rank),
        "WORLD_SIZE": str(info.world_size),
        "LOCAL_WORLD_SIZE": str(info.local_world_size),
        "NODE_RANK": str(info.node_rank),
        "GROUP_RANK": str(info.node_rank),
        "GROUP_WORLD_SIZE": str(node_count),
        "ROLE_NAME": info.role,
        "ROLE_RANK": str(info.rank),
        "ROLE_WORLD_SIZE": str(info.world_size),
        "TORCHELASTIC_MAX_RESTARTS": str(max_restarts),
        "TORCHELASTIC_RUN_ID": job_id,
        # Tell torch that no agent serves the store at MASTER_PORT, so that rank 0 starts it.
        "TORCHELASTIC_USE_AGENT_STORE": "False",
    }


def make_worker_env(
    planned: Mapping[str, str], inherited: Mapping[str, str], start: WorkerStart
) -> dict[str, str]:
    """Return a worker's whole environment: the inherited variables, those of the plan, and those
    that are known only when it starts.
    """
    env = {name: value for name, value in inherited.items() if name not in UNINHERITED_VARIABLES}
    env.update(planned)
    if ray_path.JOB_VARIABLE in env:
        env.update(ray_path.make_worker_variables(env))
    env["RUNTIME_INCARNATION"] = str(start.incarnation)
    if start.rank_variables:
        env["TORCHELASTIC_RESTART_COUNT"] = str(start.incarnation)
        if start.error_file:
            env["TORCHELASTIC_ERROR_FILE"] = start.error_file

    env.update(make_server_env(start))
    bypass_proxy(env, [url for urls in (start.server_urls or {}).values() for url in urls])

    # Apply these two options here and not in the plan, since only the worker's own host knows which
    # GPUs are visible there.
    if DEEPSPEED_VARIABLE in planned and start.rank_variables:
        del env[DEEPSPEED_VARIABLE]
        _add_deepspeed_variables(env)
    if VIRTUAL_LOCAL_RANK_VARIABLE in planned and start.rank_variables:
        del env[VIRTUAL_LOCAL_RANK_VARIABLE]
        _make_local_rank_virtual(env)

    # A master address or port in the plan is the user's choice, so it stays.
    if start.master_addr is not None:
        env.setdefault("MASTER_ADDR", str(start.master_addr))
    if start.master_port is not None:
        env.setdefault("MASTER_PORT", str(start.master_port))

    # Drop the inherited checksums of environment variables, since they describe the start of
    # another worker. Only the driver of a Ray program gets new ones. They show which variables its
    # script has exported since, and its actors inherit those.
    env.pop(start_variables.CHECKSUMS_VARIABLE, None)
    if ray_path.JOB_VARIABLE in env and env.get("RUNTIME_ROLE") == ray_path.DRIVER_ROLE:
        env[start_variables.CHECKSUMS_VARIABLE] = start_variables.make_checksums(env)
    return env


def _add_deepspeed_variables(env: dict[str, str]) -> None:
    """Add deepspeed's names for a worker's place, and hide the GPUs that no worker is to use."""
    env["LOCAL_SIZE"] = env["LOCAL_WORLD_SIZE"]
    env["CROSS_RANK"] = env["GROUP_RANK"]
    env["CROSS_SIZE"] = env["GROUP_WORLD_SIZE"]

    worker_count = int(env["LOCAL_SIZE"])
    devices = [str(number) for number in range(worker_count)]
    if MASK_VARIABLE in env:
        devices = parse_mask(env[MASK_VARIABLE])[:worker_count]
    env[MASK_VARIABLE] = ",".join(devices)


def _make_local_rank_virtual(env: dict[str, str]) -> None:
    """Leave a worker only the GPU of its local rank, as device 0."""
    local_rank = int(env["LOCAL_RANK"])
    env["LOCAL_RANK"] = "0"
    if MASK_VARIABLE not in env:
        env[MASK_VARIABLE] = str(local_rank)
        return
    devices = parse_mask(env[MASK_VARIABLE])
    env[MASK_VARIABLE] = devices[local_rank] if local_rank < len(devices) else ""


def make_server_env(start: WorkerStart) -> dict[str, str]:
    """Return the variables that tell a server where to listen, and a client where to connect."""
    env = make_url_env(start.server_urls or {})
    if start.listen_on is not None:
        ip, port = start.listen_on
        env[IP_VARIABLE] = ip
        env[PORT_VARIABLE] = str(port)
    if start.server_token:
        env[TOKEN_VARIABLE] = start.server_token
    return env
