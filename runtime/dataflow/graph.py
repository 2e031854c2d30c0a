"""A pipeline as data, and the calls that build it. Whatever is wrong with its form is found before anything starts."""

from __future__ import annotations

import inspect
import itertools
import logging
from collections.abc import Iterable, Sequence
from copy import deepcopy
from dataclasses import dataclass, field
from typing import Any, Self

from runtime.base.checks import check_int
from runtime.dataflow import callables
from runtime.dataflow.packets import STRATEGIES
from runtime.errors import MisuseError, suggest_name

log = logging.getLogger(__name__)

SOURCES = ("source", "batch", "collection")
_SINKS = ("sink", "collect")
IN_PROGRAM = ("collection", "collect")
"""The kinds that run in the submitting program, in either environment."""
_YIELDING = (*SOURCES, "flat_map", "join")
_POLICIES = ("fail", "skip", "dead_letter")
_OPTIONS = ("parallelism", "on_error", "queue_size", "name")


@dataclass
class GraphNode:
    """An operator or a service. `inputs`: the names of the operators before it."""

    kind: str
    operator: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]
    inputs: Sequence[str] = ()
    name: str = ""
    parallelism: int = 1
    on_error: str = "fail"
    queue_size: int = 1024
    concurrency: int = 1
    strategy: str | None = None
    """Of the packets that it sends."""
    gpus: float = 0
    restarts: int = 3
    replay: bool = False
    has_hooks: bool = False
    """The operator is an object with `__call__` that is opened and closed."""

    @property
    def is_callable_object(self) -> bool:
        is_operator = self.kind not in ("service", "comap", *IN_PROGRAM)
        return is_operator and callables.is_callable_object(self.operator)

    @property
    def methods(self) -> list[str]:
        """By input, the method that gets its packets; "" where the operator is a function."""
        if self.kind == "comap":
            return [f"map{number}" for number in range(len(self.inputs))]
        is_class = inspect.isclass(self.operator) and self.operator.__module__ != "builtins"
        name = "execute"
        if not hasattr(self.operator, name) and (not is_class or "__call__" in dir(self.operator)):
            name = "__call__" if is_class or self.has_hooks else ""
        return [name] * max(1, len(self.inputs))


@dataclass
class ExecutionGraph:
    """The operators and services of a pipeline, by name."""

    nodes: dict[str, GraphNode] = field(default_factory=dict)
    service_nodes: dict[str, GraphNode] = field(default_factory=dict)

    def add(
        self,
        kind: str,
        operator: Any,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        inputs: Sequence[GraphNode] = (),
    ) -> Stream:
        options = {key: kwargs.pop(key) for key in _OPTIONS if key in kwargs}
        node = GraphNode(kind, operator, args, kwargs, [one.name for one in inputs], **options)
        node.replay = kind == "join"
        node.name = self.unused(node.name or self._name_for(node))
        node.parallelism = check_int("parallelism", node.parallelism, 1)
        node.queue_size = check_int("queue_size", node.queue_size, 1)
        self._prepare_object(node)
        _check(node, inputs)
        warn_of_taken_keywords(node, options)
        node.strategy = "hash" if inputs and all(one.strategy == "hash" for one in inputs) else None
        self.nodes[node.name] = node
        return Stream(self, node)

    def _prepare_object(self, node: GraphNode) -> None:
        """Give the node its own copy of an object that others use, since each has its own `ctx`."""
        others = [other for other in self.nodes.values() if other.operator is node.operator]
        if node.is_callable_object:
            hooks = [name for name in callables.HOOKS if callables.has_hook(node.operator, name)]
            needs_copies = bool(others) or node.parallelism > 1
            node.has_hooks = bool(hooks) and (not needs_copies or _can_be_copied(node))
            for other in others:
                other.has_hooks = other.has_hooks and node.has_hooks
        if others and node.methods[0]:
            node.operator = deepcopy(node.operator)

    def unused(self, name: str) -> str:
        """The name; `MisuseError` if it is taken."""
        if not isinstance(name, str) or name in self.nodes | self.service_nodes:
            raise MisuseError(f"name={name!r}: must be a text that no operator or service has yet")
        return name

    def _name_for(self, node: GraphNode) -> str:
        """That of its function or class, else its kind; numbered from the second on."""
        own = getattr(node.operator, "__name__", "")
        base = own if own.isidentifier() and node.kind not in IN_PROGRAM else node.kind
        names = (f"{base}_{n}" if n > 1 else base for n in itertools.count(1))
        return next(name for name in names if name not in self.nodes | self.service_nodes)

    def check(self) -> None:
        if not self.nodes:
            raise MisuseError("the pipeline has no source")
        used = {name for node in self.nodes.values() for name in node.inputs}
        for name, node in self.nodes.items():
            if name not in used and node.kind not in _SINKS:
                raise MisuseError(
                    f"what {name} gives goes nowhere: end it with sink() or collect()"
                )


def _can_be_copied(node: GraphNode) -> bool:
    try:
        deepcopy(node.operator)
    except Exception as error:  # noqa: BLE001 - it is the object's own code that copies it
        log.warning(
            "%s cannot be copied for each replica (%s), so they share it and neither open nor "
            "close it. Give the class and its arguments",
            node.name,
            error,
        )
        return False
    return True


def _check(node: GraphNode, inputs: Sequence[GraphNode]) -> None:
    if node.on_error not in _POLICIES:
        raise MisuseError(f"on_error={node.on_error!r}: allowed are {', '.join(_POLICIES)}")
    if ends := [one.name for one in inputs if one.kind in _SINKS]:
        raise MisuseError(f"nothing can follow the sink {ends[0]}")
    if node.kind == "join" and not all(one.strategy in ("hash", "broadcast") for one in inputs):
        raise MisuseError("each input of a join needs key_by()")
    if node.kind in IN_PROGRAM:
        return
    for method in (*node.methods, "open", "flush", "close"):
        function = getattr(node.operator, method, None) if method else node.operator
        what = f"{node.kind}({node.operator!r:.60})"
        if method in node.methods and not callable(function):
            raise MisuseError(f"{what}: give {_wanted(node)}")
        if inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function):
            raise MisuseError(f"{what}: operators cannot be `async def`; services can")
        may_yield = node.kind != "sink" and (
            method == "close" or (method in node.methods and node.kind in _YIELDING)
        )
        if inspect.isgeneratorfunction(function) and not may_yield:
            raise MisuseError(f"{what}: {method or 'it'} cannot yield; use flat_map for that")
    check_keywords(node, _OPTIONS)


def _wanted(node: GraphNode) -> str:
    if node.kind == "comap":
        return f"a class with {'(), '.join(node.methods)}()"
    more = "; from_collection takes items" if node.kind in SOURCES else ""
    return f"a function, or a class with execute(){more}"


def check_keywords(node: GraphNode, options: Sequence[str]) -> None:
    """`options`: the keywords that are not passed on, and may have been meant."""
    try:
        if node.kwargs:  # they go to the constructor of a class, else to what gets the items
            is_object = node.methods[0] and not inspect.isclass(node.operator)
            taker = getattr(node.operator, node.methods[0]) if is_object else node.operator
            inspect.signature(taker).bind_partial(**node.kwargs)
    except ValueError:
        pass  # a builtin without a signature
    except TypeError as error:
        hints = "".join(suggest_name(key, options) for key in node.kwargs)
        raise MisuseError(f"{node.name}: {error}{hints}") from None


def warn_of_taken_keywords(node: GraphNode, given: Iterable[str]) -> None:
    """Warn of the options among `given` that the operator's class or function takes, too."""
    if not (inspect.isclass(node.operator) or inspect.isfunction(node.operator)):
        return
    try:
        parameters = inspect.signature(node.operator).parameters
    except ValueError:  # It is a builtin without a signature.
        return
    gets_item = inspect.isfunction(node.operator) and bool(node.inputs)
    unfilled = list(parameters)[gets_item + len(node.args) :]
    for key in given:
        if key in unfilled:
            log.warning(
                "%s= is an option of the pipeline and does not reach %s, which takes one, too: "
                "pass that by position, or give an object that is made already",
                key,
                node.operator.__name__,
            )


class NodeHandle:
    """An operator or service of a graph."""

    def __init__(self, graph: ExecutionGraph, node: GraphNode) -> None:
        self._graph, self._node = graph, node

    def options(
        self, *, gpus: float | None = None, restarts: int | None = None, replay: bool | None = None
    ) -> Self:
        """Of this operator's processes: the `gpus` of each, how many `restarts` after a kill (3), and whether a restarted
        one gets all its packets again (`replay`; so for joins). A `LocalEnvironment` ignores them."""
        if gpus is not None:
            self._node.gpus = gpus
        if restarts is not None:
            self._node.restarts = check_int("restarts", restarts, 0)
        if replay is not None:
            self._node.replay = replay
        return self


class Stream(NodeHandle):
    """What an operator gives. Several operators may read it, and each gets all.

    An operator is a class with `execute`, made once for each replica with the further arguments; or a function, which gets
    them after the item. These keywords are not passed on: `parallelism=1`, `on_error="fail"` ("skip", "dead_letter"),
    `queue_size=1024`, `name`."""

    def map(self, operator: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """One item for each; None is an item, too."""
        return self._graph.add("map", operator, args, kwargs, [self._node])

    def flat_map(self, operator: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """The items of what it returns or yields."""
        return self._graph.add("flat_map", operator, args, kwargs, [self._node])

    def filter(self, operator: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """The items for which it is true."""
        return self._graph.add("filter", operator, args, kwargs, [self._node])

    def key_by(self, operator: Any, /, *args: Any, strategy: str = "hash", **kwargs: Any) -> Stream:
        """From here on, items of one key go to one replica. "broadcast": to all replicas of the next operator; "round_robin": by turns."""
        is_positional = any(isinstance(one, str) and one in STRATEGIES for one in args)
        if strategy not in STRATEGIES or is_positional:
            raise MisuseError(f"key_by takes strategy= by name, and one of {', '.join(STRATEGIES)}")
        keyed = self._graph.add("key_by", operator, args, kwargs, [self._node])
        keyed._node.strategy = strategy
        return keyed

    def connect(self, *others: Stream) -> Connected:
        """For `.comap(C)`, whose `map0`, `map1`, … get the items of each, or `.join(J)`, whose `execute(item, key, input)` gives a list."""
        return Connected(self._graph, [self._node]).connect(*others)

    def sink(self, operator: Any, /, *args: Any, **kwargs: Any) -> Stream:
        """The end of a stream."""
        return self._graph.add("sink", operator, args, kwargs, [self._node])

    def collect(self) -> list[Any]:
        """The end of a stream: a list in this program, which fills while the pipeline runs."""
        items: list[Any] = []
        self._graph.add("collect", items.append, (), {}, [self._node])
        return items


class Connected:
    """Several streams, as the inputs of one operator."""

    def __init__(self, graph: ExecutionGraph, nodes: list[GraphNode]) -> None:
        self._graph, self._nodes = graph, nodes

    def connect(self, *others: Stream) -> Connected:
        if not others or not all(
            isinstance(other, Stream) and other._graph is self._graph for other in others
        ):
            raise MisuseError("connect takes streams of the same environment")
        return Connected(self._graph, [*self._nodes, *(other._node for other in others)])

    def comap(self, operator: Any, /, *args: Any, **kwargs: Any) -> Stream:
        return self._graph.add("comap", operator, args, kwargs, self._nodes)

    def join(self, operator: Any, /, *args: Any, **kwargs: Any) -> Stream:
        return self._graph.add("join", operator, args, kwargs, self._nodes)
