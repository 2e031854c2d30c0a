"""Find out which rank this process is among those that save a state together."""

from __future__ import annotations

import os
from typing import NamedTuple

from runtime.base import ranks
from runtime.calls import context
from runtime.calls.own_group import find_own_group
from runtime.checkpoint.role_folders import Roles
from runtime.processes.jobdir import locate_saves_socket


class SaverIdentity(NamedTuple):
    """This process as one of the `world` ranks of a save. The texts are "" outside of a job."""

    rank: int
    world: int
    name: str = ""
    role: str = ""
    agent_socket: str = ""
    """The path of the socket on which this host's agent takes saves."""
    is_own_group: bool = False
    """True if the program has formed the ranks out of several roles, unknown to the job."""


def identify_saver() -> SaverIdentity:
    """Return the identity of this process: from its job, or else from its launcher's variables."""
    spec = context.get_identity()
    if spec is None:
        return SaverIdentity(ranks.get_rank(), ranks.get_world_size())
    info = spec.info
    if info.role not in spec.job.roles:
        # This is a driver. It may outlive the job, so it saves without an agent.
        return SaverIdentity(rank=0, world=1)
    job_dir = os.path.dirname(spec.address.removeprefix("ipc://"))
    agent_socket = locate_saves_socket(job_dir)
    group = find_own_group()
    if group is not None:
        return SaverIdentity(
            group.rank, group.world, info.name, info.role, agent_socket, is_own_group=True
        )
    return SaverIdentity(info.rank, info.world_size, info.name, info.role, agent_socket)


def find_folder_roles() -> Roles | None:
    """Return the roles by which this process chooses its folder, or None to use the path itself."""
    if find_own_group() is not None:
        return None  # Its ranks are of different roles, but must write to one folder.
    return ranks.get_role()


def count_local_ranks() -> int:
    """Return how many ranks of this host may be saving at this moment."""
    spec = context.get_identity()
    if spec is None:
        return ranks.get_local_world_size()
    return int(spec.info.local_world_size)
