"""Tell code which job, host and actor it runs in and what it holds, and let an actor end itself."""

from __future__ import annotations

import asyncio
import functools
import hashlib
import warnings
from typing import Any, NoReturn

from runtime.api.temporary_roles import TemporaryRole, describe_role
from runtime.as_ray import hosts, session
from runtime.as_ray.actor_handle import ActorHandle
from runtime.as_ray.actor_id import ActorId
from runtime.as_ray.placement_groups import get_current_placement_group
from runtime.as_ray.runtime_env import RuntimeEnvDict
from runtime.as_ray.session import RaySession
from runtime.base.concurrency.running_loop import find_running_loop
from runtime.calls.handlers.handler_context import current_handler
from runtime.worker.identity import current_worker


class ContextId(str):
    """An id from the older properties of the context. Programs pass it on, or call its `hex`."""

    __slots__ = ()

    def hex(self) -> str:
        """Return the id as a plain text."""
        return str(self)


def _make_older_property(getter_name: str) -> property:
    """Return a property of the id that a method gives. Ray has deprecated these properties."""

    def read_id(context: RuntimeContext) -> ContextId | None:
        warnings.warn(f"Use {getter_name}() instead", DeprecationWarning, stacklevel=2)
        text = getattr(context, getter_name)()
        return None if text is None else ContextId(text)

    return property(read_id)


class RuntimeContext:
    """The answers of `ray.get_runtime_context()`."""

    job_id = _make_older_property("get_job_id")
    node_id = _make_older_property("get_node_id")
    task_id = _make_older_property("get_task_id")
    actor_id = _make_older_property("get_actor_id")
    current_placement_group_id = _make_older_property("get_placement_group_id")

    def __init__(self, current: RaySession) -> None:
        self._session = current
        self._actor_role = None if current.runs_tasks else current.own_role

    def get(self) -> dict[str, str]:
        """Return the namespace, and the ids that exist here, by the names of their properties."""
        names = ("job_id", "node_id", "namespace", "task_id", "actor_id")
        found = {name: getattr(self, name) for name in names}
        return {name: value for name, value in found.items() if value is not None}

    def get_job_id(self) -> str:
        """Return the id of the job, which the commands of `peer-runtime` take."""
        return self._session.job_id

    def get_session_name(self) -> str:
        """Return the id of the job, since a job is also what Ray calls a session."""
        return self._session.job_id

    def get_worker_id(self) -> str:
        """Return an id of this process, which no other has."""
        return _make_id(self._session.job_id, self._session.endpoint.peer)

    def get_task_id(self) -> str | None:
        """Return an id of the task or the call of a method that runs here, or None."""
        call = current_handler.get()
        return None if call is None else _make_id(self._session.job_id, call.peer, call.id)

    def get_node_id(self) -> str:
        """Return the id of this host, as `ray.nodes()` shows it."""
        return hosts.make_node_id(hosts.find_own_host())

    def get_placement_group_id(self) -> str | None:
        """Return the id of the placement group that this actor or task runs in, or None."""
        group = get_current_placement_group()
        return None if group is None else group.id.hex()

    def get_actor_id(self) -> str | None:
        """Return the id of this actor, or None outside of an actor."""
        role = self._actor_role
        return None if role is None else ActorId(self._session.job_id, role).hex()

    def get_actor_name(self) -> str | None:
        """Return the name of this actor, "" if it has none, or None outside of an actor."""
        role = self._actor_role
        return None if role is None else _describe_own_role(role).alias or ""

    def get_accelerator_ids(self) -> dict[str, list[str]]:
        """Return the GPUs of this actor or task under the key "GPU", as texts."""
        role = self._session.own_role
        return {"GPU": [] if role is None else list(_describe_own_role(role).devices[0])}

    def get_assigned_resources(self) -> dict[str, float]:
        """Return the resources that this actor or task has asked for."""
        return hosts.convert_to_resources(self._session.own_needs)

    @property
    def namespace(self) -> str:
        """Return the namespace in which this process names and finds actors."""
        return self._session.settings.namespace

    @property
    def runtime_env(self) -> RuntimeEnvDict:
        """Return the `runtime_env` that this process passes on to its actors and tasks."""
        return RuntimeEnvDict(self._session.settings.runtime_env.to_dict())

    @property
    def gcs_address(self) -> str:
        """Return the address for `ray.init` in another program, which is the job's id."""
        return self._session.job_id

    @property
    def current_actor(self) -> ActorHandle[Any]:
        """Return the handle of this actor. Raise `RuntimeError` outside of an actor."""
        handle: ActorHandle[Any] | None = self._session.own_handle
        if handle is None or self._actor_role is None:
            raise RuntimeError("current_actor is only available in an actor")
        return handle

    @property
    def was_current_actor_reconstructed(self) -> bool:
        """Return whether this actor has been restarted."""
        return self._session.own_role is not None and current_worker().actor_info.restart_count > 0


def get_runtime_context() -> RuntimeContext:
    """Return the context of this process."""
    return RuntimeContext(session.ensure_started())


def get_gpu_ids() -> list[int] | list[str]:
    """Return the GPUs of this actor or task.

    As in Ray they are numbers, but texts if the program was started with CUDA_VISIBLE_DEVICES.
    """
    devices = get_runtime_context().get_accelerator_ids()["GPU"]
    has_device_mask = session.ensure_started().settings.has_device_mask
    if has_device_mask or not all(map(str.isdecimal, devices)):
        return devices
    return list(map(int, devices))


def exit_actor() -> NoReturn:
    """End this actor for good, from any of its code. Raise `TypeError` outside of an actor.

    It raises `SystemExit`, or `CancelledError` in async code, so that `finally` blocks run. The
    actor ends even if that is caught.

    Other calls that run at that moment fail, where Ray lets them finish.
    """
    if not session.is_initialized() or get_runtime_context().get_actor_id() is None:
        raise TypeError("exit_actor API is called on a non-actor worker: call it in an actor")
    request_exit = session.ensure_started().request_exit
    assert request_exit is not None
    request_exit()
    if find_running_loop() is not None and asyncio.current_task() is not None:
        raise asyncio.CancelledError("exit_actor()")  # `SystemExit` would stop the event loop.
    raise SystemExit(0)


def _make_id(*parts: object) -> str:
    return hashlib.blake2b(repr(parts).encode(), digest_size=16).hexdigest()


@functools.cache
def _describe_own_role(role: str) -> TemporaryRole:
    """Ask the master once. A role's name and devices stay the same while its process lives."""
    return describe_role(role)
