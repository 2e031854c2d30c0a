"""Find all mistakes in a job, so that one `ConfigError` can list them."""

from __future__ import annotations

import re
from collections.abc import Mapping

from runtime.errors import ConfigError, suggest_name
from runtime.job import NO_RANK, JobSpec, OpenJob, Policy, RoleSpec, parse_actor_name
from runtime.job.restarts import find_partner_problems, resolve_restart
from runtime.job.servers import find_server_problems

ENV_NAME = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
_TORCHRUN_IDENTITY_ENV = frozenset(
    {
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "NODE_RANK",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "ROLE_NAME",
        "ROLE_RANK",
        "ROLE_WORLD_SIZE",
        "TORCHELASTIC_RESTART_COUNT",
        "TORCHELASTIC_MAX_RESTARTS",
        "TORCHELASTIC_RUN_ID",
        "TORCHELASTIC_ERROR_FILE",
    }
)
RUNTIME_IDENTITY_ENV = frozenset(
    {
        "RUNTIME_JOB_ID",
        "RUNTIME_ROLE",
        "RUNTIME_ACTOR",
        "RUNTIME_HOST",
        "RUNTIME_INCARNATION",
        "RUNTIME_GLOBAL_RANK",
        "RUNTIME_GLOBAL_WORLD_SIZE",
    }
)
"""The runtime's own variables that identify a worker. Every worker has them."""
IDENTITY_ENV = _TORCHRUN_IDENTITY_ENV | RUNTIME_IDENTITY_ENV
"""The variables that identify a worker. A job may not set them. Inherited ones are replaced."""


_ROLE_NAME_PATTERN = re.compile(r"[A-Za-z_][A-Za-z0-9_.-]{0,63}")
_RESTART_POLICIES: dict[str, tuple[Policy, ...]] = {
    "elastic": ("gang", "never"),
    "simple": ("gang", "one", "never"),
}


def validate(job: JobSpec) -> JobSpec:
    """Return the job if it is valid. Otherwise raise one `ConfigError` that lists all mistakes."""
    problems = []
    for role in job.roles.values():
        problems += find_role_problems(role)
    problems += find_job_problems(job)
    raise_problems(problems)
    return job


def raise_problems(problems: list[str], source: str = "") -> None:
    """Raise a `ConfigError` with a line for each problem, if there is any. `source` is its file."""
    if problems:
        prefix = f"{source}: " if source else ""
        raise ConfigError("\n".join(prefix + problem for problem in problems))


def is_role_name(text: str) -> bool:
    looks_like_an_actor = parse_actor_name(text).rank != NO_RANK
    return bool(_ROLE_NAME_PATTERN.fullmatch(text)) and not looks_like_an_actor


def find_role_problems(role: RoleSpec) -> list[str]:
    """List the mistakes of one role, apart from those that involve other roles."""
    problems = []
    if not is_role_name(role.name):
        problems.append(
            f"role {role.name!r}: a name must consist of letters, digits, '_', '.' and '-', "
            "begin with a letter, have at most 64 characters, and not end in -<number>"
        )

    # The counts can be compared with each other only if all are positive.
    key_problems = _find_counts_below_one(role) or _find_contradictory_counts(role)
    key_problems += _find_restart_problems(role)
    for key in ("cpu", "memory", "disk", "accelerator"):
        amount = getattr(role.resource, key)
        if not amount >= 0:  # This also refuses NaN.
            key_problems.append(f"resource.{key} = {amount}: must be 0 or more")
    if role.kind == "elastic" and not role.rank_variables:
        key_problems.append("rank_variables = false: an elastic role needs torchrun's variables")
    problems += [f"roles.{role.name}.{problem}" for problem in key_problems]

    reserved = IDENTITY_ENV if role.rank_variables else RUNTIME_IDENTITY_ENV
    return problems + _find_env_problems(f"roles.{role.name}.env", role.env, reserved)


def _find_counts_below_one(role: RoleSpec) -> list[str]:
    """List a mistake for each count of a role, such as `total`, that is below 1."""
    problems = []
    if role.total < 1:
        problems.append(f"total = {role.total}: must be at least 1")
    if role.min_total is not None and role.min_total < 1:
        problems.append(f"min_total = {role.min_total}: must be at least 1")
    if role.per_group < 1:
        problems.append(f"per_group = {role.per_group}: must be at least 1")
    fewest, most = role.nnodes or (1, 1)
    if not 1 <= fewest <= most:
        problems.append(f"nnodes = {fewest}:{most}: must be N or MIN:MAX with 1 <= MIN <= MAX")
    if role.nproc_per_node is not None and role.nproc_per_node < 1:
        problems.append(f"nproc_per_node = {role.nproc_per_node}: must be at least 1")
    return problems


def _find_contradictory_counts(role: RoleSpec) -> list[str]:
    """List the contradictions among a role's counts of workers, groups and nodes."""
    problems = []
    must_be_multiple = f"must be a multiple of per_group = {role.per_group}"
    if role.total % role.per_group:
        problems.append(f"total = {role.total}: {must_be_multiple}")
    if role.min_total is not None and role.min_total > role.total:
        problems.append(f"min_total = {role.min_total}: must be at most total = {role.total}")

    per_node = role.nproc_per_node
    if role.kind != "elastic" or per_node is None:
        return problems
    _, nodes = role.nnodes or (1, 1)
    if role.total != nodes * per_node:
        problems.append(
            f"total = {role.total}: "
            f"must be nnodes * nproc_per_node = {nodes} * {per_node} = {nodes * per_node}"
        )
    if per_node % role.per_group:
        problems.append(f"nproc_per_node = {per_node}: {must_be_multiple}: groups share a host")
    return problems


def _find_restart_problems(role: RoleSpec) -> list[str]:
    """List the mistakes in a role's restart policy."""
    problems = []
    policies = _RESTART_POLICIES[role.kind]
    if role.restart.policy not in policies:
        problems.append(
            f"restart.policy = {role.restart.policy!r}: "
            f"a role of kind {role.kind} allows {', '.join(policies)}"
        )
    if role.restart.max < 0:
        problems.append(f"restart.max = {role.restart.max}: must be 0 or more")
    return problems


def _find_env_problems(where: str, env: Mapping[str, str], reserved: frozenset[str]) -> list[str]:
    """List the variables that a job may not set, or that a process cannot have."""
    problems = []
    for name, value in env.items():
        if not ENV_NAME.fullmatch(name):
            problems.append(f"{where}: {name!r} is no name of a variable")
        elif name in reserved:
            problems.append(f"{where}: {name} is set by the launcher and cannot be chosen")
        elif "\0" in value:
            problems.append(f"{where}.{name}: a value cannot hold a zero byte")
    return problems


def find_job_problems(job: JobSpec, faulty_roles: frozenset[str] = frozenset()) -> list[str]:
    """List the mistakes of the job as a whole. The counts of `faulty_roles` are not judged."""
    problems = _find_env_problems("global_env", job.global_env, IDENTITY_ENV)
    if not job.roles and not isinstance(job, OpenJob):
        problems.append("roles: a job needs at least one role")
    for key in ("node_num", "device_per_node"):
        value = getattr(job, key)
        if value is not None and value < 1:
            problems.append(f"{key} = {value}: must be at least 1")

    collocated: set[str] = set()
    for collocation in job.collocations:
        problems += _find_collocation_problems(job, collocation, collocated, faulty_roles)
        collocated |= collocation

    problems += find_partner_problems(job)
    for role in job.roles.values():
        if role.min_total is not None and (reason := _explain_need_for_all_workers(job, role)):
            problems.append(f"roles.{role.name}.min_total = {role.min_total}: {reason}")
    if not faulty_roles:
        problems += find_server_problems(job)
    if not problems and not faulty_roles:
        problems += find_device_problems(job)
    return problems


def _explain_need_for_all_workers(job: JobSpec, role: RoleSpec) -> str:
    """Return why a role cannot go on without some of its workers, or "" if it can."""
    if role.kind == "elastic":
        return 'is for simple roles; an elastic role shrinks with nnodes = "MIN:MAX"'
    restart = resolve_restart(job, role)
    if restart.together_with:
        partners = ", ".join(restart.together_with)
        return f"the role restarts together with {partners}, and needs all its workers for that"
    if restart.policy != "one":
        return f'needs restart.policy = "one", not "{restart.policy}", so that each returns alone'
    for other in job.roles.values():
        is_collocated = any({role.name, other.name} <= names for names in job.collocations)
        if is_collocated and other.min_total is None:
            return f"{other.name} is collocated, so it loses the same hosts and needs one too"
    if role.driver:
        return "the job would wait for the missing workers; add driver = false (.not_driver())"
    return ""


def _find_collocation_problems(
    job: JobSpec, collocation: frozenset[str], collocated: set[str], faulty_roles: frozenset[str]
) -> list[str]:
    """List the mistakes of one collocation. `collocated` has the roles of the earlier ones."""
    names = sorted(collocation)
    where = f"collocation {names}"
    unknown = [name for name in names if name not in job.roles]
    if unknown:
        return [
            f"{where}: no role is called {name!r}{suggest_name(name, job.roles)}; "
            f"the roles are {', '.join(job.roles)}"
            for name in unknown
        ]

    problems = [f"{where}: {name} is collocated twice" for name in names if name in collocated]
    if len(names) < 2:
        problems.append(f"{where}: at least two roles are needed")

    group_counts = {}
    for name in names:
        role = job.roles[name]
        group_counts[name] = role.total // max(1, role.per_group)
    if len(set(group_counts.values())) > 1 and not collocation & faulty_roles:
        counts = ", ".join(f"{name} has {count}" for name, count in group_counts.items())
        problems.append(
            f"{where}: all need the same number of groups (total / per_group), but {counts}"
        )
    return problems


def find_device_problems(job: JobSpec) -> list[str]:
    """Report if the roles ask for more devices than the job says that its nodes have."""
    if job.node_num is None or job.device_per_node is None:
        return []
    asked_by_role = {
        name: role.total * role.resource.accelerator for name, role in job.roles.items()
    }
    asked = sum(asked_by_role.values())
    available = job.node_num * job.device_per_node
    # Round the sum, since shares such as 1/3 do not add up exactly.
    if round(asked, 6) <= available:
        return []
    detail = ", ".join(f"{name} {amount:g}" for name, amount in asked_by_role.items() if amount)
    return [
        f"roles ask for {asked:g} devices ({detail}), but node_num * device_per_node "
        f"= {job.node_num} * {job.device_per_node} = {available}"
    ]
