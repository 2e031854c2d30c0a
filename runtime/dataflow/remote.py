"""Runs nodes as roles of the job.

Each replica gets a process, which the master places and restarts.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.api.roles import build_add_request, build_hosting_role
from runtime.base.pickles import pickle_by_public_name
from runtime.calls import context
from runtime.calls.actor import RoleActor
from runtime.calls.group import RoleGroup
from runtime.calls.method import RESERVED_PREFIX, peer_loop_rpc, rpc
from runtime.control.membership.messages import AddRoles, RemoveRole, WaitForRemoval
from runtime.control.public import ask_sync
from runtime.dataflow.contexts import Wiring
from runtime.dataflow.factory import TaskFactory, make_task
from runtime.dataflow.service_calls import ServiceRequest
from runtime.dataflow.service_task import BaseServiceTask
from runtime.errors import MisuseError, RuntimeFault
from runtime.job import JobSpec, Resource, Restart
from runtime.plan import by_value, shipping
from runtime.worker.identity import current_worker

_STOP_GRACE_S = 5.0
"""How long a process gets to end by itself when its role is removed."""
_QUERY_TIMEOUT_S = 5.0
"""The timeout for asking a service how long one of its calls has been waiting."""
_MEASURE_WAIT_METHOD = RESERVED_PREFIX + "task.measure_wait"
_STATUS_METHOD = RESERVED_PREFIX + "task.status"
_NOT_OPENED = "its operator has not been opened yet"


class ReplicaEntryPoint:
    """The entry point of a replica's process. It runs the task, and answers `ActorWrapper`."""

    def __init__(self) -> None:
        by_value.enable()
        worker = current_worker()
        actor = worker.actor_info
        wiring, factory = worker.job_info.user_config
        self._task = make_task(factory, wiring, actor.rank, actor.restart_count)
        if actor.restart_count:
            # Report this replica as not ready until its operator is open. The senders then prefer
            # the other replicas while it loads its model again.
            readiness = context.get_current().endpoint.readiness
            readiness.add_reason(_NOT_OPENED)
            self._task.on_opened = partial(readiness.remove_reason, _NOT_OPENED)

    def run(self) -> None:
        self._task.run()

    @rpc
    async def serve(self, method: str, arguments: ServiceRequest) -> Any:
        """Run one call of this service, and return its packed result."""
        assert isinstance(self._task, BaseServiceTask)
        return await asyncio.wrap_future(self._task.submit(method, arguments))

    @peer_loop_rpc(_MEASURE_WAIT_METHOD)
    def measure_wait(self, call_id: str) -> float:
        assert isinstance(self._task, BaseServiceTask)
        return self._task.measure_wait(call_id)

    @peer_loop_rpc(_STATUS_METHOD)
    def get_status(self) -> str:
        return self._task.status

    @rpc
    def call_task(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return getattr(self._task, method)(*args, **kwargs)


@pickle_by_public_name
class ActorWrapper:
    """Stands for a task in another process, and forwards `status` and method calls to it.

    It can be pickled, and used while the pipeline runs.
    """

    def __init__(self, role: str, replica: int, restarts: int) -> None:
        self.role = role
        self.replica = replica
        self._restarts = restarts

    @property
    def status(self) -> str:
        return str(self._find_actor().call(_STATUS_METHOD).result())

    def submit(self, method: str, arguments: ServiceRequest) -> Future[Any]:
        """Begin a call of a service. A restarted service gets its open calls again."""
        service = self._find_actor().options(retry=self._restarts, idempotent=True)
        return service.call("serve", method, arguments)

    def measure_wait(self, call_id: str) -> float:
        """Ask the service how long a call has waited. Return infinity if it does not answer."""
        try:
            service = self._find_actor().options(timeout=_QUERY_TIMEOUT_S)
            return float(service.call(_MEASURE_WAIT_METHOD, call_id).result())
        except RuntimeFault:
            return math.inf

    def __getattr__(self, method: str) -> Any:
        if method.startswith("_"):
            raise AttributeError(method)
        return partial(self._call_task, method)

    def __repr__(self) -> str:
        return f"ActorWrapper({self.role!r}, {self.replica})"

    def _call_task(self, method: str, /, *args: Any, **kwargs: Any) -> Any:
        return self._find_actor().call("call_task", method, args, kwargs).result()

    def _find_actor(self) -> RoleActor:
        return RoleGroup(self.role)[self.replica]


def make_role_name(node_name: str, suffix: str) -> str:
    """Return a valid role name made of a node's name and `suffix`."""
    identifier = re.sub(r"[^A-Za-z0-9_]|^(?=\d)", "_", node_name[:40])
    return f"{identifier}.{suffix}"


def add_role(role: str, wiring: Wiring, factory: TaskFactory) -> None:
    """Ask the master to start one process for each replica of a node."""
    ask_sync(build_role_request(role, wiring, factory))


def build_role_request(role: str, wiring: Wiring, factory: TaskFactory) -> AddRoles:
    """Return the request that adds a role for the node of `wiring` to the job."""
    node = wiring.node
    spec = build_hosting_role(
        role,
        f"{__name__}:ReplicaEntryPoint",
        total=node.parallelism,
        resource=Resource(accelerator=node.gpus),
        # Restart any process that fails, since it must have crashed. An error of the operator does
        # not fail the process: the task reports it.
        # Without restarts the policy is "never", or a lost host would still restart the replica.
        restart=Restart("one" if node.max_restarts else "never", node.max_restarts),
    )
    try:
        # Pickle the operator once by itself. If workers cannot import its module, the pickler
        # notices that, and registers the module to be pickled by value.
        shipping.pickle_for_workers(node.operator)
        job = JobSpec(role, {role: spec}, config=(wiring, factory))
        return build_add_request(job)
    except ValueError as error:
        raise MisuseError(f"{node.name} {error}") from None


def remove_roles(roles: Sequence[str]) -> None:
    """Remove `roles` from the job, and wait until their processes are gone."""
    # Ignore errors. A request fails if its role was never added, or if the job has ended.
    for role in roles:
        with suppress(RuntimeFault):
            ask_sync(RemoveRole(role, grace_s=_STOP_GRACE_S))
    for role in roles:
        with suppress(RuntimeFault):
            ask_sync(WaitForRemoval(role))
