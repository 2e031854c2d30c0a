"""From a wanted actor to a running process: its environment, its pipes, its pid.

A start can be given up at any moment: what was made for it by then is closed, what runs is killed.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import secrets
import signal
import sys
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, NamedTuple

from runtime.base import aio
from runtime.calls.directory import PeerAddress
from runtime.job import ActorInfo, Entry, RoleSpec
from runtime.plan.assignment import Assignment
from runtime.plan.devices import compute_masks
from runtime.plan.plan import Facts
from runtime.plan.planning import list_actors
from runtime.plan.worker_env import WorkerStart, make_worker_env, plan_worker_envs
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes import child, spawn, zygote
from runtime.processes.disks import run_on_disk
from runtime.processes.output import Capture, Outputs, OutputSource
from runtime.processes.starter import NewWorker, Starter, close_streams
from runtime.transport.arena import ArenaTable

Ask = Callable[[str, Mapping[str, Any]], Coroutine[Any, Any, Any]]
"""Ask a machine of the control plane: its name and a message."""

WORKER = "runtime.worker.main:main"
PROGRAM = "runtime.processes.child:exec_program"
_SHARING = 256
"""So many processes of a host get shared memory; others use sockets."""
_LOOPBACK = "127.0.0.1"


class Prepared(NamedTuple):
    """A worker that is ready to be started. Its pipes are open."""

    spec: WorkerSpec
    capture: Capture
    worker: NewWorker


class ControlAccess(NamedTuple):
    """The way to the control plane. `master` gives the agent that holds it; `home` is for a `WorkerSpec`."""

    master: Callable[[], PeerAddress]
    ask: Ask
    home: tuple[str, str, float] | None = None

    @property
    def address(self) -> PeerAddress:
        return self.master()


class Starting:
    """Starts workers of this host. `service` owns the tasks that must not be cut short."""

    def __init__(
        self,
        assignment: Assignment,
        control: ControlAccess,
        *,
        starter: Starter,
        outputs: Outputs,
        service: aio.Service,
    ) -> None:
        self._assignment, self._control = assignment, control
        self._starter, self._outputs, self._service = starter, outputs, service
        shared = assignment.arena if assignment.transport == "auto" else 0
        self.arena = ArenaTable.create(shared, _SHARING)
        """For large buffers between the workers."""

    async def assignment_of(self, added: int) -> Assignment:
        """This host's, with the roles of that addition (0: none)."""
        own, job = self._assignment, self._assignment.job
        if not added:
            return own
        more, path = pickle.loads(
            await self._control.ask("membership", {"op": "program", "added": added})
        )
        job = replace(job, roles={**job.roles, **more.roles}, config=more.config or job.config)
        return replace(
            own, job=replace(job, global_env={**job.global_env, **more.global_env}), path=path
        )

    def prepare(
        self,
        assignment: Assignment,
        role: RoleSpec,
        wanted: Mapping[str, Any],
        layout: Mapping[str, Any],
    ) -> list[Prepared]:
        """Make pipes and orders for the `wanted` workers of a role, and begin to read the pipes. Give them to
        `processes`."""
        job, workers = assignment.job, {worker["name"]: worker for worker in wanted["workers"]}
        actors = [
            replace(info, local_rank=workers[info.name]["local_rank"])
            if info.name in workers
            else info
            for info in list_actors(job, layout["roles"])
        ]
        own = compute_masks(job, {role.name: [("", devices) for devices in wanted["devices"]]})
        seen = {
            n: own.get((role.name, w["local_rank"]), assignment.mask) for n, w in workers.items()
        }
        ranks = [info for info in actors if info.role != job.driver_role]
        envs = plan_worker_envs(job, ranks, seen, Facts(assignment.job_id, env=assignment.env))
        address, port = wanted["master"] or (None, None)
        prepared: list[Prepared] = []
        for name, worker in workers.items():
            spec = make_basic_spec(assignment, self._control, worker, actors, layout)
            info, colour = spec.info, list(layout["roles"]).index(role.name)
            capture = self._outputs.capture(
                OutputSource(
                    info.role, info.rank, info.local_rank, info.host, spec.incarnation, colour
                )
            )
            error_file = (
                f"{capture.folder}/error.json"
                if capture.folder
                else f"{assignment.job_dir}/{name}.json"
            )
            start = WorkerStart(spec.incarnation, error_file, port and (address or _LOOPBACK), port)
            spec = replace(
                spec,
                env=make_worker_env(envs[name], assignment.env, start),
                workdir=role.workdir or assignment.workdir,
                error_file=error_file,
                preload=(*zygote.WORKER_MODULES, *(role.preload or ())),
                init_process_group=role.sets_up_process_group,
                node_check=role.checks_node,
                arena=self.arena.claim_slot() if self.arena else None,
            )
            new = NewWorker(_order(spec), *capture.open(), assignment.stdin.get(name))
            prepared.append(Prepared(spec, capture, new))
            capture.run(self._outputs)
        return prepared

    def release(self, spec: WorkerSpec) -> None:
        """That process has ended, or is not started after all."""
        if self.arena is not None and spec.arena is not None:
            self.arena.release_slot(spec.arena[1])

    async def processes(self, role: RoleSpec, prepared: Sequence[Prepared]) -> list[int]:
        """Start them; their pids. May be cancelled: what runs by then is killed. Raises `OSError`."""
        workers = [item.worker for item in prepared]
        starter = self._starter
        forked = role.start_method == "fork" and role.python is None
        try:
            with suppress(OSError):
                await run_on_disk(_remove_error_files, prepared)
            if forked:
                await starter.prepare([worker.spec for worker in workers])
        except BaseException:
            close_streams(workers)
            raise
        work = (
            starter.fork(workers)
            if forked
            else starter.exec(role.python or sys.executable, workers)
        )
        starting = self._service.spawn(_pids_or_error(work), f"processes of {role.name}")
        try:
            pids = await asyncio.shield(starting)
        except asyncio.CancelledError:
            started = await starting  # a matter of milliseconds: nothing is imported in it
            for pid in started if isinstance(started, list) else []:
                spawn.send_signal(pid, signal.SIGKILL)
            raise
        if isinstance(pids, OSError):
            raise pids
        return pids


def _remove_error_files(prepared: Sequence[Prepared]) -> None:
    """Those of an earlier job that had the same id, or of an earlier role of the same name."""
    for item in prepared:
        with suppress(OSError):
            os.unlink(item.spec.error_file)


def make_basic_spec(
    assignment: Assignment,
    control: ControlAccess,
    who: Mapping[str, Any],
    actors: Sequence[ActorInfo],
    layout: Mapping[str, Any],
) -> WorkerSpec:
    """What a process is told however it is started. `who`: its name, peer and incarnation; `actors`: those of the job
    as of `layout`, which is an answer of the control plane."""
    job = assignment.job
    info = next(info for info in actors if info.name == who["name"])
    info = replace(info, restart_count=who["incarnation"])
    return WorkerSpec(
        job_id=assignment.job_id,
        job=job,
        info=info,
        entry=job.roles[info.role].entry if info.role in job.roles else Entry("script", "-"),
        env={},
        actors=tuple(actors),
        version=layout["version"],
        lost=tuple(layout["lost"]),
        peer=who["peer"],
        address=f"ipc://{assignment.job_dir}/{info.rank}.{secrets.token_hex(4)}",
        agent_peer=control.address.peer,
        agent_address=control.address.address,
        agent_host=control.address.host,
        agent_pid=os.getpid(),
        incarnation=info.restart_count,
        workdir="",
        error_file="",
        transport=assignment.transport,
        shutdown_timeout_s=assignment.shutdown_timeout_s,
        host_address=assignment.address,
        security=assignment.security,
        accept_from=assignment.accept_from,
        port_range=assignment.port_range,
        path=assignment.path,
        home=control.home,
    )


def _order(spec: WorkerSpec) -> child.ChildSpec:
    program = spec.entry.form == "program"
    argument: Any = (spec.entry.target, *spec.entry.args) if program else spec
    return child.ChildSpec(
        PROGRAM if program else WORKER,
        pickle.dumps(argument, protocol=5),
        dict(spec.env),
        spec.workdir,
        spec.agent_pid,
        spec.preload,
        spec.info.name,
    )


async def _pids_or_error(work: Awaitable[list[int]]) -> list[int] | OSError:
    """A program that cannot be executed is the role's failure, not that of the service it runs in."""
    try:
        return await work
    except OSError as error:
        return error
