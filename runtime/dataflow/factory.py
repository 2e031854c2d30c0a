"""Makes the task of each replica, in the process where the replica runs."""

from __future__ import annotations

from typing import Any

from runtime.base.pickles import pickle_by_public_name
from runtime.dataflow.contexts import ServiceContext, TaskContext, Wiring
from runtime.dataflow.operator_task import BaseTask
from runtime.dataflow.service_task import BaseServiceTask


@pickle_by_public_name
class TaskFactory:
    """Makes the tasks of a pipeline, in the processes where they run.

    For tasks of your own, set `env.task_factory` to an instance of a subclass. In a worker
    process, `env` is None.
    """

    def __init__(self, env: Any = None) -> None:
        self.env = env

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"env": None}

    def create_task(self, name: str, ctx: TaskContext) -> BaseTask:
        """Return the task for one replica of the operator `name`."""
        return BaseTask(ctx)

    def create_service_task(self, ctx: ServiceContext) -> BaseServiceTask:
        """Return the task for a service."""
        return BaseServiceTask(ctx)


def make_task(
    factory: TaskFactory, wiring: Wiring, replica: int, restarts: int = 0
) -> BaseTask | BaseServiceTask:
    """Make the context of one replica, and have `factory` make its task."""
    if wiring.node.kind == "service":
        return factory.create_service_task(ServiceContext(wiring, replica, restarts))
    return factory.create_task(wiring.node.name, TaskContext(wiring, replica, restarts))
