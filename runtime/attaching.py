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

from runtime import waiting, worker
from runtime.blocking import Aside, BlockingNode
from runtime.errors import Closed, MisuseError, RuntimeFault
from runtime.launcher.around import source_towards
from runtime.launcher.entrance import entrance
from runtime.launcher.queries import until_gone
from runtime.launcher.visit import visit
from runtime.node import Node
from runtime.peer import context
from runtime.plan import by_value
from runtime.plan.plan import WorkerSpec
from runtime.processes.jobdir import choose_job_dir, make_job_dir, remove_job_dir
from runtime.status import jobs
from runtime.status.records import JobEndpoint
from runtime.transport.address import parse_all

_REACH_S = 5.0
_EXPORTS_S = 1.0
"""Calls to a program wait so long, unless it uses the job before: it may export methods in its next lines."""


class Attachment:
    """This program's part in `job`, on a thread of its own. `owner`: it has started the job as its driver."""

    def __init__(self, job: JobEndpoint, *, owner: bool) -> None:
        self._job, self._owner = job, owner
        self._peer = waiting.SafeFuture[BlockingNode]()
        self._life = Aside(self._live(), "runtime-attachment")

    @property
    def over(self) -> bool:
        """The program is no peer any more, or could not become one."""
        return self._life.future.done()

    def settle(self) -> None:
        """Wait until the program is a peer, or cannot be one."""
        waiting.wait_for_any([self._peer, self._life.future])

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
        job = self._job
        here = next(filter(jobs.is_here, job.hosts), None)
        try:
            async with visit(here or await entrance(job)) as ask:
                name = here.name if here else socket.gethostname()
                if told := (await ask("attach", host=name, owner=self._owner)).get("spec"):
                    with ExitStack() as stack:
                        start = self._start if here else self._start_elsewhere
                        self._peer.set_result(start(pickle.loads(told), stack))
                        await until_gone(ask)
            raise Closed(f"job {job.job_id} has ended")
        except Exception as error:
            context.on_first_use(None, str(error))
            raise

    def _start(self, spec: WorkerSpec, stack: ExitStack) -> BlockingNode:
        stack.callback(sys.setswitchinterval, sys.getswitchinterval())  # a node changes these two
        stack.callback(gc.set_threshold, *gc.get_threshold())
        by_value.use(program=True)
        # As in a worker, `env` holds the variables of the start: later groups get what has changed.
        worker.become(replace(spec, env=dict(os.environ)))
        stack.callback(worker.become, None)
        peer = BlockingNode(partial(Node.from_spec, spec))
        stack.callback(peer.stop, leave=False)
        peer.start()
        peer.call_soon(peer.node.join_later, _EXPORTS_S)
        return peer

    def _start_elsewhere(self, spec: WorkerSpec, stack: ExitStack) -> BlockingNode:
        """On a machine that is no host of the job: by TCP alone, if the job lets it in."""
        with suppress(OSError, StopIteration, RuntimeFault):
            first = next(at for at in parse_all(spec.agent_address) if at.scheme == "tcp")
            address = source_towards(first.target)
            if address in spec.accept_from or not spec.accept_from:
                folder = choose_job_dir(os.urandom(4).hex(), os.environ)
                make_job_dir(folder)
                stack.callback(remove_job_dir, folder)
                own = replace(spec, address=f"ipc://{folder}/0", host_address=address, arena=None)
                peer = self._start(own, stack)
                peer.run(peer.node.control.members(), _REACH_S)
                return peer
        raise MisuseError(
            f"the workers of job {self._job.job_id} cannot be called from this machine; run the program on "
            f"{self._job.hosts[0].machine}, with runtime.attach({self._job.job_id!r}). status, logs and stop work here"
        )
