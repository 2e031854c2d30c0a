"""The processes of one worker group: started on their bundles, watched, restarted and ended."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from typing import Any

from runtime.cluster import session
from runtime.cluster.calls import Caller, MultiWorkerFuture, Part
from runtime.cluster.virtual import VirtualCluster
from runtime.control.public import blocking
from runtime.control.roster import TiedBundles
from runtime.errors import (
    Closed,
    MisuseError,
    ResourceInsufficientError,
    RuntimeFault,
    WorkerFailureError,
)
from runtime.job import IDENTITY_ENV, Entry, JobSpec, Resource, Restart, RoleSpec
from runtime.peer import context
from runtime.peer.group import RoleGroup
from runtime.plan import shipping
from runtime.plan.devices import MASK
from runtime.plan.entries import looked_up
from runtime.roles import addition

log = logging.getLogger(__name__)

_HOST = "runtime.cluster.hosting"
_ANSWER_S, _RESTART_GRACE_S = 2.0, 0.5
_GONE = ("failed", "exited")


class WorkerBuilder:
    """A class, or "pkg.mod:Class" for one that this program need not import, and the arguments of its constructor."""

    def __init__(self, worker_class: Any, /, *args: Any, **kwargs: Any) -> None:
        self.args, self.kwargs = args, kwargs
        if isinstance(worker_class, str) and re.fullmatch(r"[\w.]+[.:][\w.]+", worker_class):
            target = worker_class if ":" in worker_class else ":".join(worker_class.rsplit(".", 1))
            self.entry = Entry("object", target)
        elif callable(worker_class):
            try:
                self.entry = shipping.entry_of(worker_class)
            except ValueError as error:
                raise MisuseError(f"{worker_class!r} {error}") from None
        else:
            raise MisuseError(
                f"{worker_class!r:.60}: give a class, 'pkg.mod:Class', or WorkerBuilder(Class, arguments)"
            )


class Crew:
    """`settings` are for `hosting.Host`. `restarts`: how often dead workers are restarted without being asked."""

    def __init__(
        self,
        name: str,
        cluster: VirtualCluster,
        tied: list[TiedBundles],
        builder: WorkerBuilder,
        settings: dict[str, Any],
        restarts: int,
    ) -> None:
        self.name, self._cluster, self._tied, self._builder = name, cluster, tied, builder
        self._settings, self._restarts, self._node = settings, restarts, context.current()
        placed = self._placed = list(cluster._placed)
        self.places = [
            (placed[node].node_rank, placed[node].gpu_ids[b : b + 1])
            for node, bundles in tied
            for b in bundles
        ]
        """By rank: its node of the job, and its GPU, if it has one."""
        self._has_gpus = bool(placed[0].gpu_ids)
        self._shares_gpus = self._has_gpus and len(set(self.places)) < len(self.places)
        self.agents = [session.agent_of(cluster._nodes[node]) for node, _ in self.places]
        self.caller, self.methods = Caller(name, self.agents), set[str]()
        self._lock, self._closed, self._died = threading.RLock(), False, threading.Event()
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
        env = self._settings["env_vars"]
        resource = Resource(
            accelerator=self._cluster.gpus_per_bundle if self._has_gpus else 0,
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
        found = looked_up(JobSpec("", {self.name: role}), os.getcwd()).roles[self.name]
        preload = ("torch",) if role.entry.code and "torch" in sys.modules else found.preload or ()
        role = replace(
            role,
            entry=Entry("object", f"{_HOST}:Host"),
            preload=(*preload, _HOST, "runtime.plan.by_value"),
        )
        request = addition(JobSpec(self.name, {self.name: role}))
        request["roles"][0]["reservation"] = self._cluster._key
        session.ask(**request)

    def create(self, ranks: Sequence[int]) -> None:
        """Run the constructor in these ranks."""
        self._broken.update(ranks)
        blocking(lambda client: client.refresh(), "asyncio.to_thread")
        if len(ranks) == len(self.places):
            self._release_port()
            self._master = self._cluster.get_master_address_and_port(self._tied[0][0])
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
        self._broken.clear()
        self.caller.lost.difference_update(ranks)
        if self._restarts:
            self._watch(ranks)

    def _run_step(self, ranks: Sequence[int], method: str, *args: Any) -> list[Any]:
        """Call a step of the workers' start in these ranks, and return their results."""
        sent = self.caller.send(method, [Part(ranks, args, {})])
        results = MultiWorkerFuture(method, sent, ranks, give_up=lambda _: True)
        try:
            return results.result()
        finally:
            results.cancel()

    def _watch(self, ranks: Sequence[int]) -> None:
        for member in self.members():
            if member["rank"] in ranks:
                question = {"op": "fate", "peer": member["peer"], "quiet": True}
                asking = self._node.control.ask("actors", question)
                fate = asyncio.run_coroutine_threadsafe(asking, self._node.loop)
                fate.add_done_callback(self._on_death)

    def _workers(self) -> list[dict[str, Any]]:
        """By rank: its variables, and the arguments of `configure_worker`."""
        workers = []
        sizes = Counter(node for node, bundles in self._tied for _ in bundles)
        before = Counter[int]()
        share = self._cluster.gpus_per_bundle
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
                    MASK: ",".join(dict.fromkeys(visible)),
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
            member for member in session.ask("status")["members"] if member["role"] == self.name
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

    def ready(self) -> None:
        """Before a call: wait for a restart."""
        with self._lock:
            self._refuse_closed()
            if self._restarts and (self._died.is_set() or self.caller.lost or self._is_stranded):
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
            if self._is_stranded or self._broken:
                why = (
                    "a constructor has failed"
                    if self._broken
                    else "workers still wait in a call in which another has raised"
                )
                raise WorkerFailureError(
                    f"{self.name} cannot be called, since {why}: restart_failed_workers() first"
                )

    @property
    def _is_stranded(self) -> bool:
        return not all(future.done() for future in self._stranded)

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
            together = len(self._broken) == len(members) or self._is_stranded
            if not failed and not together:
                return []
            self._refuse_lost_hosts()
            in_group = [found["in_group"] for found in self.ask_all("inspect") if found]
            together = together or any(in_group) or not in_group
            due = set(range(len(members))) if together else failed
            self._broken |= due
            session.ask("restart", role=self.name, only_gone=not together, grace_s=_RESTART_GRACE_S)
            while any(member["due"] for member in self.members()):
                time.sleep(0.02)
            pairs = zip(self.members(), members, strict=True)  # more may have died meanwhile
            ranks = sorted(due | {now["rank"] for now, old in pairs if now["peer"] != old["peer"]})
            self.create(ranks)
            return ranks

    def remove(self, grace_s: float) -> bool:
        """False if a worker fails as it exits, as for a checkpoint that was not saved."""
        self._closed = True
        if context.installed() is self._node:
            with suppress(RuntimeFault):  # the job has ended, or the role was never added
                since = session.ask("news", since=sys.maxsize)["version"]
                session.ask("remove", role=self.name, grace_s=max(0.01, grace_s))
                session.ask("removed", role=self.name)
                self._release_port()
                ended = session.ask("news", since=since)["ended"]
                return all(
                    cause != "exit 1"
                    for peer, cause in ended.items()
                    if peer.rpartition("-")[0] == self.name
                )
        return True

    def _release_port(self) -> None:
        if self._master[1] and session.ask("status")["nodes"][self.places[0][0]]["state"] == "up":
            session.ask_agent(self.agents[0], "release", self._master[1])

    def _refuse_lost_hosts(self) -> None:
        nodes = session.ask("status")["nodes"]
        if lost := [nodes[n]["name"] for n, _ in self.places if nodes[n]["state"] == "lost"]:
            raise ResourceInsufficientError(
                f"host {lost[0]} is lost, with bundles of {self.name}: make a new cluster on the others"
            )

    def _refuse_closed(self) -> None:
        if self._closed:
            raise Closed(f"the group {self.name} is shut down")
        if context.installed() is not self._node:
            raise Closed(f"the group {self.name} is shut down, since its job has ended")
