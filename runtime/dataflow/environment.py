"""Lets a program describe a pipeline and submit it."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from runtime.base.checks import check_int
from runtime.base.pickles import pickle_by_public_name
from runtime.dataflow.connection import Connection
from runtime.dataflow.dispatcher import Dispatcher, Result
from runtime.dataflow.factory import TaskFactory
from runtime.dataflow.graph import ExecutionGraph, NodeHandle, Stream
from runtime.dataflow.items import check_collection
from runtime.dataflow.nodes import GraphNode, check_keywords, refuse_shadowed_keywords
from runtime.dataflow.queues import QueueDescriptor
from runtime.dataflow.service_calls import Interceptor, ServiceManager
from runtime.errors import MisuseError


@pickle_by_public_name
class LocalEnvironment:
    """A pipeline whose replicas are threads of this process.

    A pipeline copies items even between threads. To customize how a pipeline runs, set
    `task_factory`, `connection_class`, `queue_class` or `service_manager_class` to a subclass of
    `TaskFactory`, `Connection`, `QueueDescriptor` and `ServiceManager`.
    """

    platform = "local"

    # To replace a part of the pipeline's machinery, set one of these to a subclass.
    queue_class: type[QueueDescriptor] = QueueDescriptor
    connection_class: type[Connection] = Connection
    service_manager_class: type[ServiceManager] = ServiceManager

    def __init__(self, name: str = "pipeline") -> None:
        self.name = name
        self.graph = ExecutionGraph()
        self.task_factory = TaskFactory(self)
        self.interceptors: list[Interceptor] = []
        self.hosts: str | Sequence[str] | None = None
        self.launch_options: dict[str, Any] = {}
        self._dispatcher: Dispatcher | None = None

    def from_source(self, source: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """Add a source whose `execute()` yields all items, or returns the next one.

        The source returns None if no item is ready. To end, the source raises `StopIteration` or
        returns `StopSignal`. `from_batch` takes the arguments of `from_source`, but ends at the
        first None. Each replica runs the whole source, so divide the work by `ctx.parallel_index`.
        """
        return self.graph.add("source", source, args, kwargs)

    def from_batch(self, source: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """Add a source that ends when it first returns None."""
        return self.graph.add("batch", source, args, kwargs)

    def from_collection(self, items: Iterable[Any], name: str | None = None) -> Stream:
        """Add a source for the items of an iterable, or for a table's rows as dicts.

        Your program reads the collection as fast as the pipeline accepts its items. A dict as a
        source yields its keys.
        """
        check_collection(items)
        return self.graph.add("collection", items, (), {"name": name})

    def register_service(
        self, name: str, service: Any, /, *args: Any, concurrency: int = 1, **kwargs: Any
    ) -> NodeHandle:
        """Add one object, `service(*args, **kwargs)`, that all operators and services can call.

        The service runs `concurrency` calls at a time. A service's `open` runs before the first
        operator, and its `close` after the last. SAGE's `setup`, `start` and `cleanup` are not
        called.

        A service's sync methods may run on any thread, so put `torch.no_grad()` inside them. A
        service's sync method keeps running after a timeout, concurrently with the next call.
        `signal.alarm` works only in an `Environment`, in a sync method with `concurrency=1`.
        """
        if (args or kwargs) and not inspect.isclass(service):
            raise MisuseError(
                f"service {name} is not a class, so it takes no constructor arguments"
            )
        node = GraphNode("service", service, args, kwargs, name=self.graph.unused(name))
        node.concurrency = check_int("concurrency", concurrency, 1)
        check_keywords(node, ["concurrency"])
        if concurrency != 1:
            refuse_shadowed_keywords(node, ["concurrency"])
        self.graph.service_nodes[name] = node
        return NodeHandle(self.graph, node)

    def add_interceptor(self, interceptor: Interceptor) -> None:
        """Wrap each service call in `interceptor(call, proceed)`, which runs in the caller.

        The interceptor returns `proceed(call)`, or its own result. `call` has `service`, `method`,
        `args`, `kwargs`, `timeout` and `caller`. The first interceptor is the outermost.
        """
        self.interceptors.append(interceptor)

    def submit(self, blocking: bool = True) -> Any:
        """Run the pipeline, and return its `Result` or raise `DataflowError`.

        With `blocking=False`, return the `Dispatcher` at once, as an endless source needs.
        """
        if self._dispatcher is not None:
            self._check_can_run_again(self._dispatcher)
        self._dispatcher = Dispatcher(self.graph, self)
        if blocking:
            return self._dispatcher.wait()
        self._dispatcher.start()
        return self._dispatcher

    def stop(self, timeout: float | None = None) -> Result | None:
        """Call `Dispatcher.stop` and raise the pipeline's error, or return None before `submit`."""
        if self._dispatcher is None:
            return None
        return self._dispatcher.stop(timeout)

    def _check_can_run_again(self, last_run: Dispatcher) -> None:
        """Raise `MisuseError` if the last run still goes on, or has used up an iterator."""
        if last_run.status == "running":
            raise MisuseError(f"the pipeline {self.name} is already running")
        for name in last_run.get_task_status():
            node = self.graph.nodes.get(name)
            if node and node.kind == "collection" and isinstance(node.operator, Iterator):
                raise MisuseError(
                    f"{name} is an iterator that the last run has consumed: give a list, or build "
                    "a new pipeline"
                )


@pickle_by_public_name
class Environment(LocalEnvironment):
    """A pipeline whose replicas are processes of this program's job.

    If the program has no job, `runtime.start` starts one with `hosts` and `launch_options`.

    A custom `queue_class` must work across processes. To survive a replica's death, the queue needs
    `redelivers = True` and a `lease` that redelivers unfinished items.
    """

    platform = "remote"

    def __init__(
        self,
        name: str = "pipeline",
        hosts: str | Sequence[str] | None = None,
        **launch_options: Any,
    ) -> None:
        super().__init__(name)
        self.hosts = hosts
        self.launch_options = launch_options
