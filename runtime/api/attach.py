"""Makes a program (script, REPL, notebook) a peer of a job that runs.

The program asks an agent at the door to be let in, and runs a node with what it is told. It belongs to the job while
that visit lasts: so the agent hears of its death, and it of the job's end.
"""

from __future__ import annotations

import gc
import os
import pickle
import socket
import sys
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial

from runtime.base import futures
from runtime.base.loop_thread import LoopThread
from runtime.calls import context
from runtime.errors import Closed, MisuseError, RuntimeFault
from runtime.launcher.admin_client import AdminConnection, connect_admin
from runtime.launcher.host_search import find_admin_host
from runtime.launcher.job_client import wait_until_gone
from runtime.plan import by_value
from runtime.plan.hostinfo import find_source_address
from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.jobdir import choose_job_dir, make_job_dir, remove_job_dir
from runtime.status import jobs
from runtime.status.records import JobHost, JobRecord
from runtime.transport.address import parse_all
from runtime.worker.identity import set_identity
from runtime.worker.node import Node
from runtime.worker.node_thread import NodeThread

_REACH_S = 5.0
_EXPORTS_S = 1.0
"""Calls to a program wait so long, unless it uses the job before: it may export methods in its next lines."""


class Attachment:
    """This program's part in `job`, on a thread of its own. `owner`: it has started the job as its driver."""

    def __init__(self, job: JobRecord, *, owner: bool) -> None:
        self._job, self._owner = job, owner
        self._peer = futures.SafeFuture[NodeThread]()
        self._life = LoopThread(self._live(), "runtime-attachment")

    @property
    def over(self) -> bool:
        """The program is no peer any more, or could not become one."""
        return self._life.future.done()

    def settle(self) -> None:
        """Wait until the program is a peer, or cannot be one."""
        futures.wait_for_any([self._peer, self._life.future])

    def use(self) -> None:
        """Before the program calls others: `take_calls`, or raise why it is no peer."""
        self.settle()
        if self.over:
            self._life.result()
        self.take_calls()

    def take_calls(self) -> None:
        """Let others call the program from now on, if it is a peer."""
        with suppress(Closed, TimeoutError):
            peer = self._peer.result(0)
            peer.call_soon(peer.node.join_later, 0)

    def close(self) -> None:
        """Leave the job. What waits for it in this program raises `Closed`."""
        self._life.cancel()

    async def _live(self) -> None:
        try:
            host = await self._choose_host()
            if mismatch := self._job.describe_mismatch(host.name):
                raise MisuseError(mismatch)
            async with connect_admin(host) as ask:
                await self._take_part(host, ask)
            raise Closed(f"job {self._job.job_id} has ended")
        except Exception as error:
            context.start_on_first_use(None, str(error))
            raise

    async def _take_part(self, host: JobHost, ask: AdminConnection) -> None:
        """Be a peer for as long as the job has an agent on the visited host."""
        is_here = jobs.is_here(host)
        name = host.name if is_here else socket.gethostname()
        told = await ask("attach", host=name, owner=self._owner)
        if "spec" not in told:
            return
        spec = pickle.loads(told["spec"])
        with ExitStack() as stack:
            peer = self._start(spec, stack) if is_here else self._start_elsewhere(spec, host, stack)
            self._peer.set_result(peer)
            await wait_until_gone(ask)

    async def _choose_host(self) -> JobHost:
        """Return the host to attach at: this machine, if it has an agent of the job."""
        if self._job.can_move:
            return await find_admin_host(self._job)  # it tries this machine first
        return next(filter(jobs.is_here, self._job.hosts), self._job.hosts[0])

    def _start(self, spec: WorkerSpec, stack: ExitStack) -> NodeThread:
        stack.callback(sys.setswitchinterval, sys.getswitchinterval())  # a node changes these two
        stack.callback(gc.set_threshold, *gc.get_threshold())
        by_value.enable(program=True)
        # As in a worker, `env` holds the variables of the start: later groups get what has changed.
        set_identity(replace(spec, env=dict(os.environ)))
        stack.callback(set_identity, None)
        peer = NodeThread(partial(Node.from_spec, spec))
        stack.callback(peer.stop, leave=False)
        peer.start()
        peer.call_soon(peer.node.join_later, _EXPORTS_S)
        return peer

    def _start_elsewhere(self, spec: WorkerSpec, host: JobHost, stack: ExitStack) -> NodeThread:
        """On a machine that is no host of the job: by TCP alone, if the job lets it in."""
        with suppress(OSError, StopIteration, RuntimeFault):
            first = next(at for at in parse_all(spec.agent_address) if at.scheme == "tcp")
            address = find_source_address(first.target)
            if address in spec.accept_from or not spec.accept_from:
                folder = choose_job_dir(os.urandom(4).hex(), os.environ)
                make_job_dir(folder)
                stack.callback(remove_job_dir, folder)
                own = replace(spec, address=f"ipc://{folder}/0", host_address=address, arena=None)
                peer = self._start(own, stack)
                peer.run(peer.node.control.list_members(), _REACH_S)
                return peer
        raise MisuseError(
            f"the workers of job {self._job.job_id} cannot be called from this machine; "
            f"run the program on {host.machine}, with runtime.attach({self._job.job_id!r}). "
            "status, logs and stop work here"
        )
