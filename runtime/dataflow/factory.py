"""`TaskFactory`: makes the task of each replica, in the process where it runs."""

from __future__ import annotations

from typing import Any

from runtime.dataflow.contexts import ServiceContext, TaskContext, Wiring
from runtime.dataflow.service_task import BaseServiceTask
from runtime.dataflow.tasks import BaseTask


class TaskFactory:
    """Makes the tasks, where they run. Set `env.task_factory` to one of a subclass to have others; `env` is None in workers."""

    def __init__(self, env: Any = None) -> None:
        self.env = env

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"env": None}

    def create_task(self, name: str, ctx: TaskContext) -> BaseTask:
        return BaseTask(ctx)

    def create_service_task(self, ctx: ServiceContext) -> BaseServiceTask:
        return BaseServiceTask(ctx)


def make_task(
    factory: TaskFactory, wiring: Wiring, replica: int, restarts: int = 0
) -> BaseTask | BaseServiceTask:
    if wiring.node.kind == "service":
        return factory.create_service_task(ServiceContext(wiring, replica, restarts))
    return factory.create_task(wiring.node.name, TaskContext(wiring, replica, restarts))
