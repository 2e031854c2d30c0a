"""Nodes as roles of the job: one process for each replica, placed and restarted by the master."""

from __future__ import annotations

import asyncio
import math
import re
import sys
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

from runtime.api import implicit_job
from runtime.api.roles import build_add_request
from runtime.calls.actor import RoleActor
from runtime.calls.group import RoleGroup
from runtime.calls.method import rpc
from runtime.dataflow.contexts import Wiring
from runtime.dataflow.factory import TaskFactory, make_task
from runtime.dataflow.service_calls import Request
from runtime.dataflow.service_task import BaseServiceTask
from runtime.errors import MisuseError, RuntimeFault
from runtime.job import Entry, JobSpec, Resource, Restart, RoleSpec
from runtime.plan import by_value, shipping
from runtime.worker.identity import current_worker

_GRACE_S = 5.0
_ANSWER_S = 5.0


class Host:
    """The entry of such a role."""

    def __init__(self) -> None:
        by_value.enable()
        me, (wiring, factory) = current_worker().actor_info, current_worker().job_info.user_config
        self._task = make_task(factory, wiring, me.rank, me.restart_count)

    def run(self) -> None:
        self._task.run()

    @rpc
    async def serve(self, method: str, arguments: Request) -> Any:
        assert isinstance(self._task, BaseServiceTask)
        return await asyncio.wrap_future(self._task.submit(method, arguments))

    @rpc
    async def measure_wait(self, call_id: str) -> float:
        assert isinstance(self._task, BaseServiceTask)
        return self._task.measure_wait(call_id)

    @rpc
    def get_status(self) -> str:
        return self._task.status

    @rpc
    def call_task(self, method: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        return getattr(self._task, method)(*args, **kwargs)


class ActorWrapper:
    """Stands for a task in another process: its `status` and its methods are asked there.

    It can be pickled, and used while the pipeline runs.
    """

    def __init__(self, role: str, replica: int, restarts: int) -> None:
        self.role = role
        self.replica = replica
        self._restarts = restarts

    @property
    def status(self) -> str:
        return str(self._find_actor().call("get_status").result())

    def submit(self, method: str, arguments: Request) -> Future[Any]:
        """Begin a call of a service. One that is restarted gets its open calls again."""
        service = self._find_actor().options(retry=self._restarts, idempotent=True)
        return service.call("serve", method, arguments)

    def measure_wait(self, call_id: str) -> float:
        """Ask the service how long that call has waited; if it does not say, too long."""
        try:
            service = self._find_actor().options(timeout=_ANSWER_S)
            return float(service.call("measure_wait", call_id).result())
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


def role_name(node: str, mark: str) -> str:
    return re.sub(r"[^A-Za-z0-9_]|^(?=\d)", "_", node[:40]) + f".{mark}"


def request(role: str, wiring: Wiring, factory: TaskFactory) -> dict[str, Any]:
    """The entry that adds the role."""
    node = wiring.node
    spec = RoleSpec(
        role,
        "simple",
        Entry("object", f"{__name__}:Host"),
        node.parallelism,
        driver=False,
        preload=("torch", __name__) if "torch" in sys.modules else (__name__,),
        resource=Resource(accelerator=node.gpus),
        # A task reports what its operator raises, so a process that fails has crashed.
        restart=Restart("one", node.restarts),
    )
    try:
        shipping.pickle_for_workers(
            node.operator
        )  # which finds out whether workers can import its module
        return build_add_request(JobSpec(role, {role: spec}, config=(wiring, factory)))
    except ValueError as error:
        raise MisuseError(f"{node.name} {error}") from None


def remove(roles: Sequence[str]) -> None:
    """Returns when their processes are gone."""
    for op in ("remove", "removed"):
        for role in roles:
            with suppress(RuntimeFault):  # it was never added, or the job has ended
                implicit_job.ask(op, role=role, grace_s=_GRACE_S)
