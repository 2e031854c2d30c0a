"""Start the roles of the launch, and those that `runtime.add_roles` adds to the running job."""

from __future__ import annotations

from msgspec.structs import asdict

from runtime.control.membership.messages import AddRoles
from runtime.control.membership.records import Role
from runtime.control.membership.scheduling import placement
from runtime.control.membership.scheduling.room import FreeRoom
from runtime.control.membership.state import JobState, WaitingRequest
from runtime.control.state_machine import CallId, Reply
from runtime.errors import ConfigError, MisuseError, ResourceInsufficientError


def add_roles(job: JobState, request: AddRoles, call: CallId) -> None:
    """Start more roles and answer `call`, or keep the request if it is to wait for room."""
    job.check_roles_can_be_added()
    for description in request.roles:
        if job.find_temporary_role(description.name) is not None:
            raise MisuseError(f"{description.name!r} is a temporary role; choose another name")

    roles = [Role(**asdict(role), added=job.additions + 1) for role in request.roles]
    existing = [job.roles[role.name] for role in roles if role.name in job.roles]
    if existing:
        _check_existing_roles(existing, exist_ok=request.exist_ok and len(existing) == len(roles))
        job.effects.append(Reply(call, None))
        return

    try:
        start_roles(job, roles, request.node_num)
    except ConfigError as error:
        why = str(error)
        holders = FreeRoom(job).describe_holders()
        if holders:
            why += f"; {holders}"
        if not request.wait:
            raise ResourceInsufficientError(f"{why}; wait=True waits for room") from None
        job.waiting_requests.append(WaitingRequest(call, request, why))
        return

    job.additions += 1
    job.programs[job.additions] = request.program
    job.effects.append(Reply(call, None))


def _check_existing_roles(roles: list[Role], *, exist_ok: bool) -> None:
    """Raise `MisuseError` unless `exist_ok` is set and these roles, which a request adds again, are
    usable.
    """
    for role in roles:
        if role.is_external:
            raise MisuseError(
                f"{role.name!r} is the role of programs that drive the job; choose another name"
            )
        if role.removing:
            raise MisuseError(
                f"the role {role.name!r} is being removed; wait until remove_role returns"
            )
        if all(actor.state == "failed" for actor in role.actors):
            raise MisuseError(f"the role {role.name!r} has failed; remove it first")
        if not exist_ok:
            raise MisuseError(
                f"the job has a role {role.name!r} already; "
                "exist_ok=True accepts that, if all roles of the call exist"
            )


def start_roles(job: JobState, roles: list[Role], node_num: int | None) -> None:
    """Place roles and start their actors. If they do not fit, raise `ConfigError` and change
    nothing.
    """
    places = placement.place_new_roles(job, roles, node_num)
    for role in roles:
        job.roles[role.name] = role
        job.place_role_actors(role, places[role.name])
        for actor in role.actors:
            job.start_actor(actor, 0)
