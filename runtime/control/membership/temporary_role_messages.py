"""Declare the requests about temporary roles, and their answers.

`temporary_roles.py` carries them out. `RemoveRole`, which is for any role, is in `messages.py`.
"""

from __future__ import annotations

from typing import Literal

from msgspec import field

from runtime.base.messages import Payload
from runtime.control.membership.base_requests import BaseMembershipQuery, BaseMembershipRequest
from runtime.control.membership.records import (
    TemporaryOptions,
)
from runtime.plan.job_setup import RoleDescription

# -- answers ------------------------------------------------------------------------------------


TemporaryRoleState = Literal["pending", "placed", "restarting", "removed"]


class TemporaryRoleSummary(Payload):
    """A temporary role. `api.temporary_roles.TemporaryRole` explains the fields."""

    name: str
    state: TemporaryRoleState
    hosts: list[str]
    alias: str | None = None
    namespace: str = ""
    note: bytes = b""
    devices: list[list[str]] = field(default_factory=list)
    reservation: str | None = None
    bundles: list[int | None] = field(default_factory=list)
    restarts: int = 0
    cause: str = ""
    is_new: bool = False


# -- requests -----------------------------------------------------------------------------------


class AddTemporaryRole(BaseMembershipRequest[TemporaryRoleSummary], tag="add temporary"):
    """Add a temporary role, which is pending if it does not fit. The master completes its name."""

    role: RoleDescription
    program: bytes
    options: TemporaryOptions = field(default_factory=TemporaryOptions)
    owned: bool = True
    """Whether the role ends with the caller's process."""
    exist_ok: bool = False
    """Whether the role that has the alias already is the answer. Otherwise it is an error."""


class KillWorkers(BaseMembershipRequest[list[str]], tag="kill workers"):
    """Kill a temporary role's processes, as a failure of theirs. The answer names them."""

    role: str


class AdmitRole(BaseMembershipRequest[None], tag="admit role"):
    """Let a temporary role that was added as `deferred` take its room and start."""

    role: str


class ReleaseNeeds(BaseMembershipRequest[None], tag="release needs"):
    """Take back all that a temporary role holds. The role lives on."""

    role: str


# -- queries ------------------------------------------------------------------------------------


class DescribeRole(BaseMembershipQuery[TemporaryRoleSummary], tag="describe role"):
    """Ask for the state of a temporary role."""

    name: str


class FindRole(BaseMembershipQuery[TemporaryRoleSummary | None], tag="find role"):
    """Ask for the temporary role that has an alias."""

    alias: str
    namespace: str = ""


class ListTemporaryRoles(BaseMembershipQuery[list[TemporaryRoleSummary]], tag="temporary roles"):
    """Ask for the temporary roles that are not removed."""
