"""Add roles to the running job, and remove them, from a worker or from the job's program.

Temporary roles, worker groups, the stages of pipelines and Ray's actors are added roles too. All
pass through `build_add_request`, which gives them their maker's working directory, import path and
changed variables.

Only the changes travel, since the maker's whole environment describes one host and may hold
secrets. Ray's actors get the changes up to `ray.init()`, as in Ray.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from runtime.api.builder import JobBuilder
from runtime.base import waits
from runtime.base.user_program.start_variables import PassedChanges
from runtime.calls import unread
from runtime.calls.group import RoleGroup
from runtime.control.client import ControlClient
from runtime.control.membership.messages import AddRoles, RemoveRole, WaitForRemoval
from runtime.control.public import run_with_client, run_with_client_async
from runtime.errors import ConfigError, MisuseError
from runtime.job import Entry, JobSpec, RoleSpec
from runtime.job.validation import validate
from runtime.plan import shipping
from runtime.plan.assignment import AddedProgram
from runtime.plan.entries import check_entries
from runtime.plan.job_setup import make_role_descriptions
from runtime.worker.identity import find_changed_variables

_REMOVALS_AT_ONCE = 100


@dataclass(frozen=True)
class RayActorJob(JobSpec):
    """The role of a Ray actor, which differs from other temporary roles as Ray's rules demand.

    It gets the changed variables of an earlier moment, and not the present ones. It is killed when
    its owner ends, even while the job stops.
    """

    changed_variables: PassedChanges = field(default_factory=dict)


def add_roles(
    roles: JobBuilder | JobSpec,
    *,
    wait: bool = False,
    timeout: float | None = None,
    exist_ok: bool = False,
) -> RoleGroup:
    """Add roles to the running job, and return their workers.

    Either all the added roles start, or none. If the roles do not fit, raise
    `ResourceInsufficientError` or, with `wait`, wait for free resources, and raise `Timeout` after
    `timeout` seconds. A role name that is taken raises `MisuseError`, unless `exist_ok` keeps the
    existing role.

    Added roles outlive the caller, and hold their devices until they are removed, even after they
    have returned. Only roles added together can be collocated. By default, added workers get the
    job's config and Python interpreter. Added workers inherit the caller's current working
    directory, `sys.path` and changes to `os.environ`, except for rank and device variables.

    The job waits for an added role, and fails if that role fails, except for a `not_driver()` role,
    a class without `run()`, and an entry that cannot be imported. If an added role fails without
    ending the job, `barrier(role="*")` raises until you remove the role.

    Jobs of torchrun, srun and mpirun cannot add roles.
    """
    request = build_add_request(roles, wait=wait, exist_ok=exist_ok)
    with waits.Wait(request.list_awaited):
        return run_with_client(partial(_add_roles, request, timeout), "add_roles_async")


async def add_roles_async(
    roles: JobBuilder | JobSpec,
    *,
    wait: bool = False,
    timeout: float | None = None,
    exist_ok: bool = False,
) -> RoleGroup:
    """Add roles in async code.

    Cancelling withdraws a request that waits for resources.
    """
    request = build_add_request(roles, wait=wait, exist_ok=exist_ok)
    with waits.Wait(request.list_awaited, is_task=True):
        return await run_with_client_async(partial(_add_roles, request, timeout))


def remove_role(
    name: str, *, kill: bool = False, wait: bool = True, cause: str | None = None
) -> None:
    """Stop a role's workers, and free its devices and its name.

    A removed role's workers get `--shutdown-timeout` to exit, or are killed at once with `kill`.
    `remove_role` waits for the workers' exit, unless `wait` is False or the caller belongs to the
    role. Later calls to the workers raise `PeerLostError` with this `cause`. An unknown role raises
    `MisuseError`, but a temporary role that has ended does not.
    """
    request = RemoveRole(name, kill=bool(kill), cause=cause or "")
    with waits.Wait(WaitForRemoval(name).list_awaited):
        run_with_client(partial(_remove_role, request, wait), "remove_role_async")


async def remove_role_async(
    name: str, *, kill: bool = False, wait: bool = True, cause: str | None = None
) -> None:
    """Remove a role in async code.

    Cancelling the call does not stop the role's removal.
    """
    request = RemoveRole(name, kill=bool(kill), cause=cause or "")
    with waits.Wait(WaitForRemoval(name).list_awaited, is_task=True):
        await run_with_client_async(partial(_remove_role, request, wait))


def kill_roles(names: Sequence[str], cause: str) -> None:
    """Remove many roles by killing their workers, and do not wait until those have ended."""

    async def remove_all(client: ControlClient) -> None:
        # Send the removals in batches, since an agent handles those that arrive together in one
        # pass over its workers.
        for start in range(0, len(names), _REMOVALS_AT_ONCE):
            batch = names[start : start + _REMOVALS_AT_ONCE]
            requests = [RemoveRole(name, kill=True, cause=cause) for name in batch]
            await asyncio.gather(*map(client.ask, requests))
        await client.refresh(with_temporary_roles=False)

    run_with_client(remove_all, "remove_role_async")


def build_job(roles: JobBuilder | JobSpec) -> JobSpec:
    """Return the checked job that has these roles."""
    if not isinstance(roles, JobBuilder | JobSpec):
        raise MisuseError(
            'add_roles takes a builder, as JobBuilder().role("judge").run(Judge), '
            f"not {roles!r:.60}"
        )
    job = roles.build() if isinstance(roles, JobBuilder) else validate(roles)
    if not job.roles:
        raise ConfigError("roles: there is no role to add")
    return job


def build_hosting_role(
    name: str, host: str, *, user_entry: Entry | None = None, **role_options: Any
) -> RoleSpec:
    """Describe a role whose entry `host`, as "module:Class", constructs an object of the user's.

    `user_entry` names the user's class, which is then checked as an entry is.
    """
    # Preload torch if this process has imported it. The user's class may come as pickled code,
    # whose source cannot be searched for imports.
    preload: tuple[str, ...] = ("torch",) if "torch" in sys.modules else ()
    if user_entry is not None and not (user_entry.code and preload):
        stand_in = JobSpec(name, {name: RoleSpec(name, "simple", user_entry)})
        preload = check_entries(stand_in, os.getcwd()).roles[name].preload or ()

    host_module, _, _ = host.partition(":")
    preload += (host_module, "runtime.plan.by_value")
    entry = Entry("object", host)
    return RoleSpec(name, "simple", entry, driver=False, preload=preload, **role_options)


def build_add_request(
    roles: JobBuilder | JobSpec, *, wait: bool = False, exist_ok: bool = False
) -> AddRoles:
    """Check these roles, and build the request that adds them to the job."""
    job = check_entries(build_job(roles), os.getcwd())
    return AddRoles(
        roles=make_role_descriptions(job),
        program=_pickle_program(job),
        node_num=job.node_num,
        wait=bool(wait),
        exist_ok=bool(exist_ok),
    )


def _pickle_program(job: JobSpec) -> bytes:
    """Pickle the `AddedProgram` of the roles of `job`."""
    # Make each `workdir` absolute, since the agents have other working directories than this
    # process.
    roles = {
        name: replace(role, workdir=os.path.abspath(role.workdir or ""))
        for name, role in job.roles.items()
    }
    config = None if job.config == {} else shipping.pickle_for_workers(job.config)

    changes = find_changed_variables()
    if isinstance(job, RayActorJob):
        changes = job.changed_variables
    program = AddedProgram(roles, config, job.global_env, shipping.get_import_path(), changes)
    return pickle.dumps(program)


async def _add_roles(request: AddRoles, timeout: float | None, client: ControlClient) -> RoleGroup:
    await client.ask(request, timeout)
    await client.refresh(with_temporary_roles=False)
    return RoleGroup(roles=[role.name for role in request.roles])


async def _remove_role(request: RemoveRole, wait: bool, client: ControlClient) -> None:
    name = request.role
    if not isinstance(name, str):
        raise MisuseError(f"remove_role takes the name of a role, not {name!r:.60}")
    unread.expect_losses([name])
    is_own_role = await client.ask(request)
    if wait and not is_own_role:
        await client.ask(WaitForRemoval(name))
    await client.refresh(with_temporary_roles=False)
