"""Nodes as roles of the job: one process for each replica, placed and restarted by the master."""

from __future__ import annotations

import asyncio
import re
import sys
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

from runtime.cluster import session
from runtime.dataflow.contexts import ServiceContext, TaskContext, Wiring
from runtime.dataflow.tasks import BaseServiceTask, BaseTask, TaskFactory
from runtime.errors import MisuseError, RuntimeFault
from runtime.job import Entry, JobSpec, Resource, Restart, RoleSpec
from runtime.peer.group import RoleGroup
from runtime.peer.method import rpc
from runtime.plan import by_value, shipping
from runtime.roles import addition
from runtime.worker import current_worker

_GRACE_S = 5.0


class Host:
    """The entry of such a role."""

    def __init__(self) -> None:
        by_value.use()
        me, (wiring, factory) = current_worker().actor_info, current_worker().job_info.user_config
        self._task = make_task(factory, wiring, me.rank, me.restart_count)

    def run(self) -> None:
        self._task.run()

    @rpc
    async def serve(self, method: str, arguments: Any) -> Any:
        assert isinstance(self._task, BaseServiceTask)
        return await asyncio.wrap_future(self._task.submit(method, arguments))


def make_task(
    factory: TaskFactory, wiring: Wiring, replica: int, restarts: int = 0
) -> BaseTask | BaseServiceTask:
    if wiring.node.kind == "service":
        return factory.create_service_task(ServiceContext(wiring, replica, restarts))
    return factory.create_task(wiring.node.name, TaskContext(wiring, replica, restarts))


def call(role: str, restarts: int, method: str, arguments: Any) -> Future[Any]:
    """A service that is restarted gets its open calls again, as an operator its packets."""
    service = RoleGroup(role)[0].options(retry=restarts, idempotent=True)
    return service.call("serve", method, arguments)


def role_name(node: str, mark: str) -> str:
    return re.sub(r"[^A-Za-z0-9_]|^(?=\d)", "_", node[:40]) + f".{mark}"


def request(role: str, wiring: Wiring, factory: TaskFactory) -> dict[str, Any]:
    """The entry that adds the role."""
    node, preload = wiring.node, ("torch", __name__) if "torch" in sys.modules else (__name__,)
    spec = RoleSpec(
        role, "simple", Entry("object", f"{__name__}:Host"), node.parallelism, driver=False, preload=preload,
        resource=Resource(accelerator=node.gpus), restart=Restart("one", node.restarts, only_killed=True),
    )  # fmt: skip
    try:
        shipping.pickled(node.operator)  # which finds out whether workers can import its module
        return addition(JobSpec(role, {role: spec}, config=(wiring, factory)))
    except ValueError as error:
        raise MisuseError(f"{node.name} {error}") from None


def remove(roles: Sequence[str]) -> None:
    """Returns when their processes are gone."""
    for op in ("remove", "removed"):
        for role in roles:
            with suppress(RuntimeFault):  # it was never added, or the job has ended
                session.ask(op, role=role, grace_s=_GRACE_S)
