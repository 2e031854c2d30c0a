"""Where a pipeline is described, and submitted."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from runtime.base.checks import check_int
from runtime.dataflow.connection import Connection
from runtime.dataflow.dispatcher import Dispatcher, Result
from runtime.dataflow.factory import TaskFactory
from runtime.dataflow.graph import (
    ExecutionGraph,
    GraphNode,
    NodeHandle,
    Stream,
    check_keywords,
    warn_of_taken_keywords,
)
from runtime.dataflow.items import check_collection
from runtime.dataflow.queues import QueueDescriptor
from runtime.dataflow.service_calls import Interceptor, ServiceManager
from runtime.errors import MisuseError


class LocalEnvironment:
    """A pipeline whose replicas are threads of this process."""

    platform = "local"

    # Set these to subclasses to replace the parts.
    queue_class: type[QueueDescriptor] = QueueDescriptor
    connection_class: type[Connection] = Connection
    service_manager_class: type[ServiceManager] = ServiceManager

    def __init__(self, name: str = "pipeline") -> None:
        self.name, self.graph, self.task_factory = name, ExecutionGraph(), TaskFactory(self)
        self.interceptors: list[Interceptor] = []
        self.hosts: str | Sequence[str] | None = None
        self.launch_options: dict[str, Any] = {}
        self._dispatcher: Dispatcher | None = None

    def from_source(self, source: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """`execute()` gives the next item, or None if there is none now; at the end it raises `StopIteration` or gives
        `StopSignal`. Or it yields all. Each replica runs the whole source: share it out by `ctx.parallel_index`."""
        return self.graph.add("source", source, args, kwargs)

    def from_batch(self, source: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """A source that ends with its first None."""
        return self.graph.add("batch", source, args, kwargs)

    def from_collection(self, items: Iterable[Any], name: str | None = None) -> Stream:
        """Send the items of a list, a file or a generator, or the rows of a table as dicts. This
        program reads them, as there is room."""
        check_collection(items)
        return self.graph.add("collection", items, (), {"name": name})

    def register_service(
        self, name: str, service: Any, /, *args: Any, concurrency: int = 1, **kwargs: Any
    ) -> NodeHandle:
        """One object, `service(*args, **kwargs)`, that all operators can call, `concurrency` calls at a time. It is opened
        before the first operator and closed after the last, and may call the other services."""
        if (args or kwargs) and not inspect.isclass(service):
            raise MisuseError(f"service {name}: arguments are for the constructor of a class")
        node = GraphNode("service", service, args, kwargs, name=self.graph.unused(name))
        node.concurrency = check_int("concurrency", concurrency, 1)
        check_keywords(node, ["concurrency"])
        if concurrency != 1:
            warn_of_taken_keywords(node, ["concurrency"])
        self.graph.service_nodes[name] = node
        return NodeHandle(self.graph, node)

    def add_interceptor(self, interceptor: Interceptor) -> None:
        """`interceptor(call, proceed)` runs in the caller around each call of a service, and returns `proceed(call)` or its
        own answer. `call` has `service`, `method`, `args`, `kwargs`, `timeout` and `caller`. The first one is outermost."""
        self.interceptors.append(interceptor)

    def submit(self, blocking: bool = True) -> Any:
        """Run it. Gives the `Result`, or raises `DataflowError`; without `blocking`, gives the `Dispatcher` at once."""
        if self._dispatcher and self._dispatcher.status == "running":
            raise MisuseError(f"{self.name} runs already")
        for name in self._dispatcher.get_task_status() if self._dispatcher else ():
            node = self.graph.nodes.get(name)
            if node and node.kind == "collection" and isinstance(node.operator, Iterator):
                raise MisuseError(
                    f"{name} is an iterator that the last run has read: give a list, or build the pipeline anew"
                )
        self._dispatcher = Dispatcher(self.graph, self)
        if blocking:
            return self._dispatcher.wait()
        self._dispatcher.start()
        return self._dispatcher

    def stop(self, timeout: float | None = None) -> Result | None:
        """As `Dispatcher.stop`; None if it was never submitted."""
        return self._dispatcher.stop(timeout) if self._dispatcher else None


class Environment(LocalEnvironment):
    """A pipeline whose replicas are processes of this program's job. If it has none, one is started, with `hosts` and the
    other options of `runtime.start`."""

    platform = "remote"

    def __init__(
        self,
        name: str = "pipeline",
        hosts: str | Sequence[str] | None = None,
        **launch_options: Any,
    ) -> None:
        super().__init__(name)
        self.hosts, self.launch_options = hosts, launch_options
