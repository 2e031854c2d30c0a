"""Adding roles to the job that runs, and removing them: from a worker, or from the program that has started it."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

from runtime.api.builder import JobBuilder
from runtime.calls.group import RoleGroup
from runtime.control.client import ControlClient
from runtime.control.public import run_with_client, run_with_client_async
from runtime.errors import MisuseError
from runtime.job import JobSpec, validate
from runtime.plan import shipping
from runtime.plan.entries import check_entries
from runtime.plan.job_setup import describe_roles


def add_roles(
    roles: JobBuilder | JobSpec,
    *,
    wait: bool = False,
    timeout: float | None = None,
    exist_ok: bool = False,
) -> RoleGroup:
    """Start more roles in this job, all or none. Gives their workers; calls to them wait until they run.

    If they do not fit, it raises `ResourceInsufficientError`; with `wait` it waits for room instead, and raises `Timeout`
    after `timeout` seconds. A name that is taken is a `MisuseError`, unless `exist_ok`: then the role stays as it is.
    """
    return run_with_client(_adding(roles, wait, timeout, exist_ok), "add_roles_async")


async def add_roles_async(
    roles: JobBuilder | JobSpec,
    *,
    wait: bool = False,
    timeout: float | None = None,
    exist_ok: bool = False,
) -> RoleGroup:
    """As `add_roles`. Cancelling withdraws a request that waits."""
    return await run_with_client_async(_adding(roles, wait, timeout, exist_ok))


def remove_role(name: str) -> None:
    """Stop the workers of a role, which have the shutdown timeout. Returns when its devices and its name are free; in a
    worker of that role, at once.
    Later calls to its workers raise `PeerLostError`. Raises `MisuseError` if the job has no such role.
    """
    run_with_client(partial(_remove, name), "remove_role_async")


async def remove_role_async(name: str) -> None:
    """As `remove_role`. If it is cancelled, the role is removed all the same."""
    await run_with_client_async(partial(_remove, name))


def build_add_request(given: JobBuilder | JobSpec) -> dict[str, Any]:
    """The entry that adds these roles."""
    if not isinstance(given, JobBuilder | JobSpec):
        raise MisuseError(
            f'add_roles takes a builder, as JobBuilder().role("judge").run(Judge), not {given!r:.60}'
        )
    job = check_entries(
        given.build() if isinstance(given, JobBuilder) else validate(given), os.getcwd()
    )
    roles = {n: replace(r, workdir=os.path.abspath(r.workdir or "")) for n, r in job.roles.items()}
    config = None if job.config == {} else shipping.pickle_for_workers(job.config)
    program = pickle.dumps((replace(job, roles=roles, config=config), shipping.get_import_path()))
    return {"op": "add", "roles": describe_roles(job), "program": program, "node_num": job.node_num}


def _adding(
    given: JobBuilder | JobSpec, wait: bool, timeout: float | None, exist_ok: bool
) -> Callable[[ControlClient], Coroutine[Any, Any, RoleGroup]]:
    request = build_add_request(given)

    async def add(client: ControlClient) -> RoleGroup:
        await client.ask(
            "membership", request | {"wait": bool(wait), "exist_ok": bool(exist_ok)}, timeout
        )
        await client.refresh()
        return RoleGroup(roles=[shape["name"] for shape in request["roles"]])

    return add


async def _remove(name: str, client: ControlClient) -> None:
    if not isinstance(name, str):
        raise MisuseError(f"remove_role takes the name of a role, not {name!r:.60}")
    if not await client.ask("membership", {"op": "remove", "role": name}):
        await client.ask("membership", {"op": "removed", "role": name})
    await client.refresh()
