"""The processes of one worker group: started on their bundles, watched, restarted and ended."""

from __future__ import annotations

import logging
import os
import re
import sys
import threading
import time
import weakref
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from typing import Any

from runtime.api import implicit_job
from runtime.api.roles import build_add_request
from runtime.base import futures
from runtime.calls import context, unfinished
from runtime.calls.group import RoleGroup
from runtime.cluster.bundles import Bundles
from runtime.cluster.calls import CallPart, GroupCaller, MultiWorkerFuture
from runtime.control.membership.records import TiedBundles
from runtime.control.public import run_with_client
from runtime.errors import (
    Closed,
    MisuseError,
    ResourceInsufficientError,
    RuntimeFault,
    WorkerFailureError,
    join_names,
)
from runtime.job import ENV_NAME, IDENTITY_ENV, Entry, JobSpec, Resource, Restart, RoleSpec
from runtime.plan import shipping
from runtime.plan.devices import MASK_VARIABLE
from runtime.plan.entries import check_entries

log = logging.getLogger(__name__)

_HOST = "runtime.cluster.group_worker"
_ANSWER_S, _RESTART_GRACE_S = 2.0, 0.5
_GONE = ("failed", "exited")
_CLEAN_ENDS = ("left", "exit 0", "exit 143", "SIGTERM", "stopped before it was started")
"""The causes of a worker's end that has obeyed the request to stop."""
_NOT_PASSED_ON = IDENTITY_ENV | {MASK_VARIABLE, "MASTER_ADDR", "MASTER_PORT"}
"""Variables of the program that mean something else in a worker."""


class WorkerBuilder:
    """A class, or "pkg.mod:Class" for one that this program need not import, and the arguments of its constructor."""

    def __init__(self, worker_class: Any, /, *args: Any, **kwargs: Any) -> None:
        self.args, self.kwargs = args, kwargs
        if isinstance(worker_class, str) and re.fullmatch(r"[\w.]+[.:][\w.]+", worker_class):
            target = worker_class if ":" in worker_class else ":".join(worker_class.rsplit(".", 1))
            self.entry = Entry("object", target)
        elif callable(worker_class):
            try:
                self.entry = shipping.make_entry(worker_class)
            except ValueError as error:
                raise MisuseError(f"{worker_class!r} {error}") from None
        else:
            raise MisuseError(
                f"{worker_class!r:.60}: give a class, 'pkg.mod:Class', or WorkerBuilder(Class, arguments)"
            )


class GroupSupervisor:
    """`settings` are for `hosting.Host`. `restarts`: how often dead workers are restarted without being asked."""

    def __init__(
        self,
        name: str,
        bundles: Bundles,
        tied: list[TiedBundles],
        builder: WorkerBuilder,
        settings: dict[str, Any],
        restarts: int,
    ) -> None:
        self.name = name
        self.bundles = bundles
        """All of the cluster's. `tied` says which of them are this supervisor's."""
        self._tied = tied
        self._builder = builder
        self._settings = settings
        self._restarts = restarts
        self._node = context.get_current()
        self.endpoint = self._node.endpoint
        placed = self._placed = bundles.placed
        self.places = [
            (placed[node].node_rank, placed[node].gpu_ids[number : number + 1])
            for node, numbers in tied
            for number in numbers
        ]
        """By rank: its node of the job, and its GPU, if it has one."""
        self._has_gpus = bool(placed[0].gpu_ids)
        self._shares_gpus = self._has_gpus and len(set(self.places)) < len(self.places)
        self.agents = [
            implicit_job.get_agent_address(bundles.job_nodes[node]) for node, _ in self.places
        ]
        self.caller = GroupCaller(name, self.agents)
        self.methods = set[str]()
        self.group: weakref.ref[object] | None = None
        """The user's handle, which `ending.register` sets."""
        self.was_called = False
        self._lock = threading.RLock()
        self._died = threading.Event()
        self._closed = False
        self._news_at_close = sys.maxsize
        """The version of the master's news when the supervisor was closed."""
        self._removing = threading.RLock()
        self._is_removed = False
        self._master = "", 0
        """`MASTER_ADDR` and `MASTER_PORT`."""
        self._broken: set[int] = set()
        """Ranks that live, but whose constructor has failed."""
        self._stranded: list[Future[Any]] = []
        """Calls that were given up, since they may wait in a collective for a rank that has raised."""

    def add(self, memory_limit: int) -> None:
        """Start the processes."""
        if self._shares_gpus and self._settings["rank_based_gpu_selection"]:
            raise MisuseError(
                f"rank_based_gpu_selection needs a different GPU for each worker of {self.name}: "
                "give the cluster communication_backend='nccl', which keeps its bundles apart"
            )
        env = _find_changed_variables() | self._settings["env_vars"]
        resource = Resource(
            accelerator=self.bundles.gpus_per_bundle if self._has_gpus else 0,
            extra={"memory_limit": memory_limit} if memory_limit else {},
        )
        role = RoleSpec(
            self.name,
            "simple",
            self._builder.entry,
            len(self.places),
            driver=False,
            env={name: value for name, value in env.items() if name not in IDENTITY_ENV},
            resource=resource,
            restart=Restart("one", 0),
        )
        found = check_entries(JobSpec("", {self.name: role}), os.getcwd()).roles[self.name]
        preload = ("torch",) if role.entry.code and "torch" in sys.modules else found.preload or ()
        role = replace(
            role,
            entry=Entry("object", f"{_HOST}:GroupWorker"),
            preload=(*preload, _HOST, "runtime.plan.by_value"),
        )
        request = build_add_request(JobSpec(self.name, {self.name: role}))
        request["roles"][0]["reservation"] = self.bundles.key
        implicit_job.ask(**request)

    def create(self, ranks: Sequence[int]) -> None:
        """Run the constructor in these ranks."""
        self._broken.update(ranks)
        run_with_client(lambda client: client.refresh(), "asyncio.to_thread")
        if len(ranks) == len(self.places):
            self._release_port()
            self._master = self.bundles.reserve_port(self._tied[0][0])
        builder = self._builder
        kind = builder.entry.code or builder.entry.target
        settings = self._settings | {"workers": self._workers()}
        settings["shares_gpus"] = self._shares_gpus
        # The arguments follow in a call of their own: unpickling them may import a module that
        # starts CUDA, which then no longer looks at the variables of the first step.
        self._run_step(ranks, "group.load", kind, settings)
        self.methods.update(*self._run_step(ranks, "group.create", builder.args, builder.kwargs))
        if settings["backend"]:
            # All constructors have returned, so a slow one does not use up the limit of this step.
            self._run_step(ranks, "group.join")
        self.caller.lockstep.open(ranks)
        self._broken.clear()
        self.caller.lost.difference_update(ranks)
        if self._restarts:
            self._watch(ranks)

    def _run_step(self, ranks: Sequence[int], method: str, *args: Any) -> list[Any]:
        """Call a step of the workers' start in these ranks, and return their results."""
        sent = self.caller.send(method, [CallPart(ranks, args, {})])
        results = MultiWorkerFuture(method, sent, ranks, give_up=lambda _: True)
        try:
            return results.result()
        finally:
            results.cancel()

    def _watch(self, ranks: Sequence[int]) -> None:
        for member in self.members():
            if member["rank"] in ranks:
                question = {"op": "fate", "peer": member["peer"], "quiet": True}
                asking = self._node.control.ask("membership", question)
                fate = futures.submit(asking, self._node.loop)
                fate.add_done_callback(self._on_death)

    def _workers(self) -> list[dict[str, Any]]:
        """By rank: its variables, and the arguments of `configure_worker`."""
        workers = []
        sizes = Counter(node for node, bundles in self._tied for _ in bundles)
        before = Counter[int]()
        share = self.bundles.gpus_per_bundle
        for node, bundles in self._tied:
            gpus = self._placed[node].gpu_ids
            for bundle in bundles:
                seen = self._list_visible_bundles(node, [bundle, *bundles])
                visible = [gpus[one] for one in seen] if gpus else []
                env = {
                    "MASTER_ADDR": self._master[0],
                    "MASTER_PORT": self._master[1],
                    "NODE_RANK": list(sizes).index(node),
                    "LOCAL_RANK": before[node],
                    "LOCAL_WORLD_SIZE": sizes[node],
                    MASK_VARIABLE: ",".join(dict.fromkeys(visible)),
                }
                before[node] += 1
                configure = {
                    "num_gpus": share if gpus else 0,
                    "num_gpus_per_node": len(set(gpus)),
                    "bundle_indices": (node, bundles) if bundle == bundles[0] else None,
                }
                own = {name: str(value) for name, value in env.items()} | self._settings["env_vars"]
                gpu = gpus[bundle] if gpus else None
                workers.append({"env": own, "configure": configure, "gpu": gpu})
        return workers

    def _list_visible_bundles(self, node: int, own_and_tied: list[int]) -> list[int]:
        """Return the bundles whose GPUs a worker sees, in the order of its devices."""
        if not self._settings["rank_based_gpu_selection"]:
            return own_and_tied
        return [bundle for other, bundles in self._tied if other == node for bundle in bundles]

    def members(self) -> list[dict[str, Any]]:
        self._refuse_closed()
        return [
            member
            for member in implicit_job.ask("status")["members"]
            if member["role"] == self.name
        ]

    def ask_all(self, method: str) -> list[Any]:
        """What each `Host` answers at once; None of one that does not."""
        self._refuse_closed()
        workers = RoleGroup(self.name).options(timeout=_ANSWER_S, return_exceptions=True)
        answers = workers.call(f"group.{method}").result()
        return [None if isinstance(answer, Exception) else answer for answer in answers]

    def busy(self) -> dict[int, tuple[float, str]]:
        """By rank: for how long it has been in its call, and where."""
        busy = {}
        for rank, found in enumerate(self.ask_all("inspect")):
            if found and found["busy_s"] is not None:
                busy[rank] = found["busy_s"], found["stack"]
            elif not found and (sent := self.caller.open[rank].copy().values()):
                where = "without an answer: it is stopped, or C code holds its interpreter lock"
                busy[rank] = time.monotonic() - min(sent), where
        return busy

    def give_up(self, ranks: list[int]) -> bool:
        """Whether these ranks may wait for ever, since another has raised."""
        if shares := any(found and found["in_group"] for found in self.ask_all("inspect")):
            self._stranded = [
                future for rank in ranks for future in list(self.caller.open[rank])[:1]
            ]
        return shares

    def ready(self, only_rank: int | None = None) -> None:
        """Before a call: wait for a restart. `only_rank` is for a call to one rank."""
        self.was_called = True
        with self._lock:
            self._refuse_closed()
            if self._restarts and (self._died.is_set() or self.caller.lost or self.is_stranded):
                self._died.clear()
                self._restarts -= 1
                if ranks := self.restart():
                    log.warning(
                        "%s: rank %s is restarted; %d restarts are left",
                        self.name,
                        ranks,
                        self._restarts,
                    )
                else:
                    self._restarts += 1
            if self.caller.lockstep.fault and not self._broken:
                # A rank that waits in no collective can still save its state.
                if only_rank is not None and only_rank not in self.busy():
                    return
                raise self.caller.lockstep.build_refusal()
            if self.is_stranded or self._broken:
                why = (
                    "a constructor has failed"
                    if self._broken
                    else "workers still wait in a call in which another has raised"
                )
                raise WorkerFailureError(
                    f"{self.name} cannot be called, since {why}: restart_failed_workers() first"
                )

    @property
    def is_stranded(self) -> bool:
        """Tell whether ranks may wait in a collective for good."""
        is_out_of_step = bool(self.caller.lockstep.fault)
        return is_out_of_step or any(not future.done() for future in self._stranded)

    def _on_death(self, fate: Future[Any]) -> None:
        def restart() -> None:
            try:
                self.ready()
            except RuntimeFault as error:
                level = logging.INFO if isinstance(error, Closed) else logging.ERROR
                log.log(level, "%s is not restarted: %s", self.name, error)

        if fate.cancelled() or fate.exception() or self._closed or self._died.is_set():
            return
        if threading.main_thread().is_alive():
            self._died.set()
            threading.Thread(target=restart, name=f"restart of {self.name}", daemon=True).start()

    def restart(self) -> list[int]:
        with self._lock:
            members = self.members()
            failed = {member["rank"] for member in members if member["state"] in _GONE}
            failed |= self._broken
            if not failed and not self.is_stranded:
                # A step may have failed just now, or without anybody waiting for it.
                self.caller.lockstep.decide_now()
            together = len(self._broken) == len(members) or self.is_stranded
            if not failed and not together:
                return []
            self._refuse_lost_hosts()
            in_group = [found["in_group"] for found in self.ask_all("inspect") if found]
            together = together or any(in_group) or not in_group
            due = set(range(len(members))) if together else failed
            self._broken |= due
            implicit_job.ask(
                "restart", role=self.name, only_gone=not together, grace_s=_RESTART_GRACE_S
            )
            while any(member["due"] for member in self.members()):
                time.sleep(0.02)
            pairs = zip(self.members(), members, strict=True)  # more may have died meanwhile
            ranks = sorted(due | {now["rank"] for now, old in pairs if now["peer"] != old["peer"]})
            self.create(ranks)
            return ranks

    @property
    def has_job(self) -> bool:
        """Tell whether the job in which the workers were started still runs."""
        return context.get_installed() is self._node

    @property
    def is_dropped(self) -> bool:
        """Tell whether the user's group has been collected."""
        return self.group is not None and self.group() is None

    def is_busy(self) -> bool:
        """Return whether a call is on its way or runs, whoever has made it."""
        if not self.has_job or self.is_stranded:
            return False
        # The workers are asked first: that passes the loop, which then knows the latest calls.
        with suppress(RuntimeFault):  # it is being shut down, or its job ends
            if self.busy():
                return True
        return bool(unfinished.list_calls(self.endpoint, [self.name]))

    def owns_queues(self) -> bool:
        """Return whether one of the workers owns a queue."""

        def ask_names(peer: str) -> list[str]:
            question = {"op": "names", "owner": peer}
            return run_with_client(
                lambda client: client.ask("directory", question), "asyncio.to_thread"
            )

        try:
            return any(ask_names(member["peer"]) for member in self.members())
        except RuntimeFault:
            return False

    def close(self) -> None:
        """Refuse further calls and restarts. Deaths from now on count in `remove`."""
        was_closed = self._closed
        self._closed = True
        if self.has_job and not was_closed:
            with suppress(RuntimeFault):  # the job has ended
                self._news_at_close = implicit_job.ask("news", since=sys.maxsize)["version"]

    def remove(self, grace_s: float) -> list[str]:
        """End the workers of a closed supervisor, and return in sentences which did not end well.

        They are killed after `grace_s` seconds.
        """
        # Only once: afterwards the name may be another group's.
        with self._removing:
            if self._is_removed or not self.has_job:
                return []
            ended = {}
            with suppress(RuntimeFault):  # the job has ended, or the role was never added
                implicit_job.ask("remove", role=self.name, grace_s=max(0.01, grace_s))
                implicit_job.ask("removed", role=self.name, quiet=True)
                self._release_port()
                ended = implicit_job.ask("news", since=self._news_at_close)["ended"]
            self._is_removed = True
        # Without any grace, idle workers are killed as well.
        expected = _CLEAN_ENDS if grace_s else (*_CLEAN_ENDS, "SIGKILL")
        failed = [
            f"{peer.rpartition('.')[0]} ({cause})"
            for peer, cause in ended.items()
            if peer.rpartition("-")[0] == self.name and cause not in expected
        ]
        if not failed:
            return []
        return [f"{join_names(sorted(failed), 4)} failed or did not end in time at the shutdown"]

    def _release_port(self) -> None:
        if (
            self._master[1]
            and implicit_job.ask("status")["nodes"][self.places[0][0]]["state"] == "up"
        ):
            implicit_job.ask_agent(self.agents[0], "release", self._master[1])

    def _refuse_lost_hosts(self) -> None:
        nodes = implicit_job.ask("status")["nodes"]
        if lost := [nodes[n]["name"] for n, _ in self.places if nodes[n]["state"] == "lost"]:
            raise ResourceInsufficientError(
                f"host {lost[0]} is lost, with bundles of {self.name}: make a new cluster on the others"
            )

    def _refuse_closed(self) -> None:
        if self._closed:
            raise Closed(f"the group {self.name} is shut down")
        if not self.has_job:
            raise Closed(f"the group {self.name} is shut down, since its job has ended")


def _find_changed_variables() -> dict[str, str]:
    """Return the environment variables that this process has set since it became part of the job."""
    spec = context.get_identity()
    at_start = spec.env if spec else os.environ
    return {
        name: value
        for name, value in os.environ.copy().items()
        if value != at_start.get(name) and ENV_NAME.fullmatch(name) and name not in _NOT_PASSED_ON
    }
