"""Runs a graph: services first, then the operators, and at their end the services again, last to first.

All queues belong to the submitting program, so they outlive any replica.
"""

from __future__ import annotations

import logging
import os
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Iterable
from contextlib import nullcontext, suppress
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from runtime.api import implicit_job
from runtime.base import alarms, gpu
from runtime.base.futures import SafeFuture, wait_for_all
from runtime.dataflow import remote
from runtime.dataflow.contexts import Wiring
from runtime.dataflow.factory import make_task
from runtime.dataflow.graph import IN_PROGRAM, SOURCES, ExecutionGraph, GraphNode
from runtime.dataflow.packets import StopSignal, unpack
from runtime.dataflow.queues import Aborted, QueueDescriptor
from runtime.dataflow.remote import ActorWrapper
from runtime.dataflow.router import Edge
from runtime.dataflow.service_calls import settle
from runtime.dataflow.service_task import DRAIN, OPEN
from runtime.dataflow.tasks import DeadLetter, Report, Task
from runtime.errors import DataflowError, MisuseError, RuntimeFault, Timeout
from runtime.plan import by_value
from runtime.wire import codec

if TYPE_CHECKING:
    from runtime.dataflow.environment import LocalEnvironment

log = logging.getLogger(__name__)

_BATCH, _LOOK_S, _MEMBERS_S, _END_S = 256, 0.1, 0.5, 5.0
_known = weakref.WeakValueDictionary[str, "Dispatcher"]()


class Result(NamedTuple):
    """`counts`: "in", "out" and "errors" by operator and service. `dead_letters` have `operator`, `replica`, `packet`, `error`.
    `restarts`: of processes; after one, items may have come twice."""

    counts: dict[str, dict[str, int]]
    dead_letters: list[DeadLetter]
    seconds: float
    restarts: int = 0


class Dispatcher:
    """One run of a graph, as `submit(blocking=False)` gives it. `id`; `status`: "created", "running", "finished", "stopped", "failed"."""

    def __init__(self, graph: ExecutionGraph, env: LocalEnvironment) -> None:
        graph.check()
        self._mark = os.urandom(3).hex()
        self.graph, self.env, self.status = graph, env, "created"
        self.id = f"{env.name}-{self._mark}"
        self._nodes, self._is_remote = graph.service_nodes | graph.nodes, env.platform == "remote"
        self._states = {
            (name, n): "created"
            for name, node in self._nodes.items()
            for n in range(node.parallelism)
        }
        self._counts: dict[tuple[str, int, int], Counter[str]] = {}
        """By name, replica and attempt."""
        self._letters: list[DeadLetter] = []
        self._tasks: dict[str, list[Any]] = {}
        """By name, the task or `ActorWrapper` of each replica."""
        self._services: dict[str, Any] = {}
        self._tasks_are_made = threading.Event()
        self._roles: dict[str, str] = {}
        """Of the nodes whose processes were asked for."""
        self._sources_to_stop: set[str] = set()
        self._queues = {name: self._queues_of(node) for name, node in self._nodes.items()}
        self._reports = QueueDescriptor(f"flow.{self._mark}", shared=self._is_remote)
        self._stopping, self._aborted = threading.Event(), threading.Event()
        self._done = SafeFuture[Result]()
        self._running_sources: list[str] = []
        self._members_at = self._begun = 0.0
        self._waiters, self._program_has_ended = 0, False
        _known[self.id] = self

    @property
    def tasks(self) -> dict[str, list[Any]]:
        """By operator, the `BaseTask` of each replica, or its `ActorWrapper` if it has a process."""
        self._wait_for_tasks()
        return {
            name: list(tasks) for name, tasks in self._tasks.items() if name in self.graph.nodes
        }

    @property
    def services(self) -> dict[str, Any]:
        """By service, its `BaseServiceTask`, or its `ActorWrapper` if it has a process."""
        self._wait_for_tasks()
        return dict(self._services)

    def _wait_for_tasks(self) -> None:
        while self.status == "running" and not self._tasks_are_made.wait(_LOOK_S):
            pass

    def submit(self) -> None:
        """Make the tasks, and `start` them."""
        self.start()

    def start(self) -> None:
        """Returns at once; again, it does nothing. The program does not exit before the pipeline has ended."""
        if self.status == "created":
            self.status, self._begun = "running", time.monotonic()
            run = partial(settle, self._done, self._run)
            name = f"pipeline {self.id}"
            threading.Thread(target=gpu.bind_to_current(run), name=name, daemon=False).start()

    def wait(self, timeout: float | None = None) -> Result:
        """Raises `DataflowError`, and `Timeout` while it goes on. Ctrl-C ends it."""
        self._waiters += 1
        try:
            self.start()
            wait_for_all([self._done], timeout)
        except BaseException:
            self.cleanup()
            raise
        finally:
            self._waiters -= 1
        if not self._done.done():
            raise Timeout(f"{self.id} still runs after {timeout:g} s", timeout or 0.0)
        return self._done.result()

    def stop(self, timeout: float | None = None) -> Result:
        """End the sources, and wait for what is under way; after `timeout` seconds that is dropped, and counts are not exact."""
        self._stopping.set()
        with suppress(Timeout):
            return self.wait(timeout)
        log.warning(
            "%s has not run empty within %g s: what is under way is dropped", self.id, timeout
        )
        self.cleanup()
        return self._done.result()

    def cleanup(self) -> None:
        """End all now, if it has not ended by itself."""
        self._aborted.set()
        if self.status != "created":
            wait_for_all([self._done])

    def receive_stop_signal(self, source: str | StopSignal = "") -> None:
        """End that source, or all, without waiting."""
        if not (name := source.name if isinstance(source, StopSignal) else source):
            self._stopping.set()
        elif name not in self._nodes or self._nodes[name].kind not in SOURCES:
            raise MisuseError(f"{self.id} has no source {name!r}")
        else:
            self._sources_to_stop.add(name)

    def get_task_status(self) -> dict[str, dict[str, Any]]:
        """By operator and service: the states of its `replicas`, and its counts of a moment ago."""
        states = self._states.items()
        return {
            name: {"replicas": [state for key, state in states if key[0] == name], **counts}
            for name, counts in self._summed().items()
        }

    def _summed(self) -> dict[str, dict[str, int]]:
        sums = {name: Counter({"in": 0, "out": 0, "errors": 0}) for name in self._nodes}
        for key, counts in self._counts.copy().items():
            sums[key[0]].update(counts)
        return {name: dict(counts) for name, counts in sums.items()}

    def _queues_of(self, node: GraphNode) -> list[QueueDescriptor]:
        prefix = f"flow.{self._role_of(node.name)}"
        batches = node.queue_size // _batch_of(node)
        # The queue of a service or a source carries only the dispatcher's orders.
        kind = self.env.queue_class if node.inputs else QueueDescriptor
        return [kind(f"{prefix}.{n}", batches, self._is_remote) for n in range(node.parallelism)]

    def _role_of(self, name: str) -> str:
        """A name that no other node of any run has."""
        return remote.role_name(name, f"{self._mark}{list(self._nodes).index(name)}")

    def _run(self) -> Result:
        job = implicit_job.use(self.env.hosts, self.env.launch_options)
        try:
            with job if self._is_remote else nullcontext(), suppress(Aborted):
                try:
                    self._run_nodes()
                finally:
                    self._end()
        except Exception as error:
            self.status = "failed"
            if not self._waiters:
                log.error("pipeline %s has failed: %s", self.id, error)
            raise
        self.status = "stopped" if self._stopping.is_set() or self._aborted.is_set() else "finished"
        restarts = sum(attempt > 0 for *_, attempt in self._counts)
        return Result(self._summed(), self._letters, time.monotonic() - self._begun, restarts)

    def _run_nodes(self) -> None:
        by_value.enable()
        alarms.warn_off_main_thread()
        for queue in (self._reports, *chain(*self._queues.values())):
            queue.create()
        services = list(self.graph.service_nodes)
        sources = [name for name, node in self.graph.nodes.items() if node.kind in SOURCES]
        operators = sorted(self.graph.nodes, key=sources.__contains__)  # sources last

        # All services can be reached before the first is opened, which may call a later one.
        for name in services:
            self._make_tasks(name)
            self._services[name] = self._tasks[name][0]
        for name in services:
            self._launch(name)
        for name in services:
            self._order(name, OPEN)
            self._wait_until([name], "running")

        for name in operators:
            self._make_tasks(name)
            self._launch(name)
        self._tasks_are_made.set()
        self._running_sources = sources
        self._wait_until(operators, "finished")

        for name in services[:-1]:  # They may still have calls under way to later ones.
            self._order(name, DRAIN)
            self._wait_until([name], "drained")
        for name in reversed(services):
            self._order(name, StopSignal())
            self._wait_until([name], "finished")

    def _has_processes(self, node: GraphNode) -> bool:
        return self._is_remote and node.kind not in IN_PROGRAM

    def _wire(self, node: GraphNode) -> Wiring:
        edges = [
            Edge(self._queues[other.name], number, _batch_of(other), self.env.connection_class)
            for other in self._nodes.values()
            for number, source in enumerate(other.inputs)
            if source == node.name
        ]
        return Wiring(
            node=node,
            queues=self._queues[node.name],
            producers=sum(self._nodes[source].parallelism for source in node.inputs),
            edges=edges,
            reports=self._reports,
            services=self._services,
            interceptors=self.env.interceptors,
            service_manager_class=self.env.service_manager_class,
        )

    def _make_tasks(self, name: str) -> None:
        node = self._nodes[name]
        replicas = range(node.parallelism)
        if self._has_processes(node):
            role = self._role_of(name)
            self._tasks[name] = [ActorWrapper(role, n, node.restarts) for n in replicas]
        else:
            wiring = self._wire(node)
            self._tasks[name] = [make_task(self.env.task_factory, wiring, n) for n in replicas]

    def _launch(self, name: str) -> None:
        node = self._nodes[name]
        if self._has_processes(node):
            self._roles[name] = self._role_of(name)
            request = remote.request(self._roles[name], self._wire(node), self.env.task_factory)
            implicit_job.ask(**request)
        else:
            for task in self._tasks[name]:
                task.start()

    def _order(self, name: str, order: str | StopSignal) -> None:
        for queue in self._queues[name]:
            queue.deliver(order, self._aborted)

    def _wait_until(self, names: Iterable[str], state: str) -> None:
        keys = [key for key in self._states if key[0] in names]
        while any(self._states[key] != state for key in keys):
            self._follow_program()
            with suppress(Timeout):
                self._take(self._reports.get(_LOOK_S))
            if self._roles and time.monotonic() > self._members_at:
                self._members_at = time.monotonic() + _MEMBERS_S
                self._look_for_deaths()

    def _follow_program(self) -> None:
        """Do what the program has asked for, or what follows from its end."""
        is_attended = self._waiters or threading.main_thread().is_alive()
        if not is_attended and not self._program_has_ended:
            self._program_has_ended = True
            if hasattr(sys, "last_value"):  # it has ended with a traceback
                raise Aborted
            log.warning("the program has ended and waits for %s: call wait() or stop()", self.id)
        if self._aborted.is_set():
            raise Aborted
        for name in list(self._running_sources):
            if self._stopping.is_set() or name in self._sources_to_stop:
                self._running_sources.remove(name)
                self._order(name, StopSignal())

    def _take(self, report: Report) -> None:
        key, letter = (*report.task, report.attempt), report.letter
        self._counts[key] = self._counts.get(key, Counter[str]()) | Counter[str](report.counts)
        if not report.status:
            self._letters += [letter] if letter else []
        elif self._states[report.task] != "finished":
            self._states[report.task] = report.status
            if letter:
                self._raise(letter, report.cause)

    def _raise(self, letter: DeadLetter, cause: Any) -> None:
        name, replica, packet, error, _ = letter
        at = f" at {packet.payload!r:.200}" if packet else ""
        cause = codec.decode_error(*unpack(cause)) if self._is_remote else cause
        words = f"{name} (replica {replica}) has failed{at}: {error}"
        raise DataflowError(words, name, replica, packet) from cause

    def _look_for_deaths(self) -> None:
        """Those after which the master starts no other process."""
        names = {role: name for name, role in self._roles.items()}
        for member in implicit_job.ask("members"):
            if member["role"] in names and member["state"] in ("failed", "exited"):
                for report in self._reports.get_queue().get_nowait(self._reports.maxsize):
                    self._take(report)
                if self._states[key := (names[member["role"]], member["rank"])] != "finished":
                    self._states[key] = "failed"
                    words = f"has ended on {member['host']} after {member['incarnation']} restarts: {member['cause']}"
                    raise DataflowError(f"{key[0]} (replica {key[1]}) {words}", *key)

    def _end(self) -> None:
        """Operators first: their `close` may call services."""
        with suppress(RuntimeFault):
            if self._is_remote:
                self._reports.get_queue().close()
        services = [[name] for name in reversed(self.graph.service_nodes)]
        for names in (list(self.graph.nodes), *services):
            in_program = [name for name in names if not self._has_processes(self._nodes[name])]
            tasks: list[Task] = [task for name in in_program for task in self._tasks.get(name, ())]
            until = time.monotonic() + _END_S
            for task in tasks:
                task.stop()
            remote.remove([self._roles[name] for name in names if name in self._roles])
            for queue in (queue for name in names for queue in self._queues[name]):
                queue.discard()
            for task in tasks:
                task.cleanup(max(0.1, until - time.monotonic()))
        self._reports.discard()
        for key, state in self._states.items():
            if state in ("running", "drained"):
                self._states[key] = "stopped"


def _batch_of(node: GraphNode) -> int:
    return max(1, min(_BATCH, node.queue_size // 4))


class JobManager:
    """The pipelines of this program, by id."""

    def __init__(self) -> None:
        self._own: list[Dispatcher] = []
        """Kept, so that `status` finds them after their end."""

    def submit(self, env: LocalEnvironment) -> str:
        """Gives the id at once."""
        self._own.append(env.submit(blocking=False))
        return self._own[-1].id

    def status(self, job_id: str) -> dict[str, Any]:
        return {"status": self[job_id].status, "tasks": self[job_id].get_task_status()}

    def stop(self, job_id: str) -> Result:
        return self[job_id].stop()

    def __getitem__(self, job_id: str) -> Dispatcher:
        if job_id not in _known:
            raise MisuseError(f"no pipeline {job_id!r}; there are: {', '.join(_known) or 'none'}")
        return _known[job_id]
