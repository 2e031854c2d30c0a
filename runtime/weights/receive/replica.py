"""Find the workers that update their weights together with this one."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from runtime.base.checks import check_int
from runtime.base.tensors import local_shards
from runtime.calls import context
from runtime.calls.identity import is_process_group_as_launched
from runtime.errors import MisuseError, suggest_name
from runtime.job import ActorInfo, format_actor_name, parse_actor_name

_GROUP_WORKER_ENTRY = "runtime.cluster.group_worker:GroupWorker"


def check_replica(worker: ActorInfo, members: Iterable[int | str]) -> tuple[str, ...]:
    """Return the workers that the argument `replica=` names, in an order that all ranks share."""
    if isinstance(members, str) or not isinstance(members, Iterable):
        raise MisuseError(
            f"replica={members!r}: give a list of ranks of this role, such as [0, 1], or of "
            f"workers, such as [{worker.name!r}]"
        )
    actors = [_find_member(worker, member) for member in members]
    actors.sort(key=lambda actor: (actor.role, actor.rank))
    names = tuple(actor.name for actor in actors)
    if len(set(names)) < len(names):
        raise MisuseError(f"replica={list(names)}: name each worker only once")
    if worker.name not in names:
        raise MisuseError(
            f"replica={list(names)} lacks this worker, {worker.name}: each rank names the ranks "
            "of its own replica, and itself among them"
        )
    return names


def choose_default_replica(worker: ActorInfo, tensors: Any, is_sharded: bool) -> tuple[str, ...]:
    """Return the workers of the replica for a receiver that names none.

    `is_sharded` says whether this worker holds only a part of some of `tensors`.
    """
    whole_role = range(worker.world_size)
    mesh_ranks = _collect_mesh_ranks(tensors)
    ranks: Iterable[int]
    if worker.spec is not None and worker.spec.kind == "elastic":
        ranks = whole_role
    elif len(mesh_ranks) > 1:
        _check_process_group_is_role(worker)
        ranks = sorted(mesh_ranks)
    elif is_sharded and _is_in_worker_group(worker):
        ranks = whole_role
    else:
        return (worker.name,)
    return tuple(format_actor_name(worker.role, rank) for rank in ranks)


def _find_member(worker: ActorInfo, member: int | str) -> ActorInfo:
    """Return the worker that one entry of `replica=` stands for."""
    if isinstance(member, str):
        name = member
    else:
        name = format_actor_name(worker.role, check_int("a rank in replica", member, 0))
    if name == worker.name:
        return worker

    roles = context.fetch_roles(needed_role=parse_actor_name(name).role, needed_actor=name)
    actor_by_name = {actor.name: actor for actors in roles.values() for actor in actors}
    if name not in actor_by_name:
        suggestion = suggest_name(name, actor_by_name) if isinstance(member, str) else ""
        raise MisuseError(f"replica= names {member!r}, but the job has no {name}{suggestion}")
    return actor_by_name[name]


def _collect_mesh_ranks(tensors: Any) -> set[int]:
    """Return the ranks of the default process group with which this one shares a DTensor."""
    values: Iterable[Any] = ()
    if isinstance(tensors, torch.nn.Module):
        values = tensors.parameters()
    elif isinstance(tensors, Mapping):
        values = tensors.values()
    meshes = {value.device_mesh for value in values if local_shards.is_sharded(value)}

    ranks: set[int] = set()
    for mesh in meshes:
        ranks.update(mesh.mesh.flatten().tolist())
    return ranks


def _check_process_group_is_role(worker: ActorInfo) -> None:
    """Raise `MisuseError` unless the ranks of the default process group are those of the role."""
    if not is_process_group_as_launched():
        raise MisuseError(
            f"the model of {worker.name} is spread over a process group whose ranks are not those "
            f"of the role {worker.role!r}: name the workers that hold it, with replica=[...]"
        )


def _is_in_worker_group(worker: ActorInfo) -> bool:
    return worker.spec is not None and worker.spec.entry.target == _GROUP_WORKER_ENTRY
