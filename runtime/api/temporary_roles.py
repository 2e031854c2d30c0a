"""Add, find and describe temporary roles, which exist at once and are removed when they end.

`control/membership/temporary_roles.py` is the master's side.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from msgspec.structs import asdict

from runtime.api.builder import JobBuilder
from runtime.api.reservations import check_alias, convert_amounts
from runtime.api.roles import RayActorJob, build_add_request, build_job
from runtime.base.checks import check_int
from runtime.base.pickles import pickle_by_public_name
from runtime.calls import context
from runtime.calls.actor import RoleActor
from runtime.control.client import ControlClient
from runtime.control.membership.messages import GetExitCause
from runtime.control.membership.records import ACCELERATOR, TemporaryOptions
from runtime.control.membership.temporary_role_messages import (
    AddTemporaryRole,
    AdmitRole,
    DescribeRole,
    FindRole,
    KillWorkers,
    ListTemporaryRoles,
    ReleaseNeeds,
    TemporaryRoleState,
    TemporaryRoleSummary,
)
from runtime.control.public import ask_sync, run_with_client
from runtime.errors import MisuseError
from runtime.job import JobSpec, build_actor_infos


@pickle_by_public_name
@dataclass(frozen=True)
class TemporaryRole:
    """A snapshot of a temporary role.

    `state` is "pending", "placed", "restarting" or "removed", and `cause` says why the role was
    removed. `workers`, `hosts`, `devices` and `bundles` are in rank order. `is_new` is True if this
    call has added the role.
    """

    name: str
    state: TemporaryRoleState
    hosts: list[str]
    alias: str | None
    namespace: str
    note: bytes = field(repr=False)
    devices: list[list[str]]
    reservation: str | None
    bundles: list[int | None]
    restarts: int
    cause: str
    is_new: bool
    workers: list[RoleActor] = field(repr=False, compare=False)


def add_temporary_role(
    role: JobBuilder | JobSpec,
    *,
    owned: bool = True,
    alias: str | None = None,
    namespace: str = "",
    exist_ok: bool = False,
    note: bytes = b"",
    always_restart: bool = False,
    needs: Mapping[str, float] | None = None,
    reservation: str | None = None,
    bundle: int | None = None,
    host: str | None = None,
    soft_host: bool = False,
    deferred: bool = False,
) -> TemporaryRole:
    """Add a simple role that starts once resources are free.

    `add_temporary_role` returns at once, and calls to the workers wait until they run. A temporary
    role's name gets a unique number, as in "judge.7". A temporary role is removed when its workers
    have ended for good or, if it is `owned`, when this process ends. The job never waits for a
    temporary role, and never fails because of one.

    - `alias` is the name for `find_role`, within `namespace`. If the alias is taken, raise
      `NameTakenError` or, with `exist_ok`, return the existing role. `note` is your own value,
      stored with the role.
    - `needs` are each worker's resources, such as `{"accelerator": 0.5, "licence": 1}`.
    - `reservation` is the key of a reservation to run in, and `bundle` a bundle's index there.
    - `host` pins the role to a host. With `soft_host`, another host is used if `host` is full.
    - `always_restart` applies the restart policy to exit code 0 too.
    - `deferred` keeps the role pending until `admit_role` is called.

    A pending role reserves no resources, so small roles can keep a large role from starting. A lost
    host's workers move to another host, unless their policy is "never" or they are pinned.

    The job remembers the last 64 removed temporary roles, and keeps the logs of all roles.
    """
    check_alias(alias, namespace)
    _check_place(reservation, bundle, host)
    if not isinstance(note, bytes):
        raise MisuseError(f"note={note!r:.60}: give bytes")
    addition = build_add_request(_build_single_role_job(role))
    (description,) = addition.roles
    amounts = convert_amounts("needs", {} if needs is None else needs)
    if description.accelerator:
        amounts.setdefault(ACCELERATOR, description.accelerator)
    description.reservation = reservation or ""

    options = TemporaryOptions(
        alias=alias,
        namespace=namespace,
        note=note,
        always_restart=bool(always_restart),
        needs=amounts,
        bundle=None if bundle is None else check_int("bundle", bundle, 0),
        host=host,
        soft_host=bool(soft_host),
        deferred=bool(deferred),
        is_ray_actor=isinstance(role, RayActorJob),
    )
    request = AddTemporaryRole(description, addition.program, options, bool(owned), bool(exist_ok))
    return _add_workers(run_with_client(partial(_add_role, request), "asyncio.to_thread"))


def admit_role(name: str) -> None:
    """Let a `deferred` role start once it fits."""
    ask_sync(AdmitRole(name))


def find_role(alias: str, namespace: str = "") -> TemporaryRole | None:
    """Return the temporary role with this alias, or None."""
    summary = ask_sync(FindRole(alias, namespace))
    return None if summary is None else _add_workers(summary)


def describe_role(name: str) -> TemporaryRole:
    """Return a temporary role, even after its removal.

    An unknown name raises `MisuseError`.
    """
    return _add_workers(ask_sync(DescribeRole(name)))


def list_roles() -> list[TemporaryRole]:
    """Return the current temporary roles, oldest first."""
    return [_add_workers(summary) for summary in ask_sync(ListTemporaryRoles())]


def kill_workers(name: str) -> None:
    """Kill a temporary role's workers.

    `kill_workers` waits for the workers' death, which counts as a failure, so they restart if the
    role's policy allows it.
    """
    run_with_client(partial(_kill_workers, name), "asyncio.to_thread")


def release_needs(name: str) -> None:
    """Release a running temporary role's resources.

    After `release_needs`, the workers keep running and still see their GPUs, so they must have
    stopped using the GPUs.
    """
    ask_sync(ReleaseNeeds(name))


def _check_place(reservation: str | None, bundle: int | None, host: str | None) -> None:
    if reservation is not None and not (isinstance(reservation, str) and reservation):
        raise MisuseError(f"reservation={reservation!r:.60}: give the `key` of a reservation")
    if host is not None and not isinstance(host, str):
        raise MisuseError(f"host={host!r:.60}: give the `name` of a host")
    if bundle is not None and reservation is None:
        raise MisuseError(f"bundle={bundle!r}: give it together with reservation=")
    if host is not None and reservation is not None:
        raise MisuseError("give either host= or reservation=, since a bundle has its own host")


def _build_single_role_job(role: JobBuilder | JobSpec) -> JobSpec:
    """Return the job of a role, which is no driver. Raise unless the role can be temporary."""
    job = build_job(role)
    if len(job.roles) != 1:
        raise MisuseError(f"add_temporary_role takes one role, not {', '.join(job.roles)}")
    (spec,) = job.roles.values()
    if spec.kind != "simple" or spec.per_group != 1 or spec.is_server:
        raise MisuseError(
            f"{spec.name} cannot be temporary, since it has .train(), .per_group() or .ready(); "
            "use add_roles"
        )
    if spec.min_total is not None:
        raise MisuseError(
            f"{spec.name} is temporary, so its workers wait for a new host without a limit; "
            "leave out .min_total()"
        )
    return replace(job, roles={spec.name: replace(spec, driver=False)})


def _add_workers(summary: TemporaryRoleSummary) -> TemporaryRole:
    """Add handles on its workers to the master's description of a role."""
    endpoint = context.get_current().endpoint
    infos = build_actor_infos(summary.name, summary.hosts, None)
    return TemporaryRole(**asdict(summary), workers=[RoleActor(info, endpoint) for info in infos])


async def _add_role(request: AddTemporaryRole, client: ControlClient) -> TemporaryRoleSummary:
    summary = await client.ask(request)
    client.remember_roles({summary.name: summary.hosts})
    return summary


async def _kill_workers(name: str, client: ControlClient) -> None:
    for peer in await client.ask(KillWorkers(name)):
        await client.ask(GetExitCause(peer))
    await client.refresh(with_temporary_roles=False)
