"""The workers of a group as endpoints on a memory network, without processes.

They run on a loop of their own, as they would beside a program, so tests may block.
"""

import asyncio
import queue
from collections import defaultdict

from runtime.base.concurrency.loop_thread import LoopThread
from runtime.calls.discovery.directory import PeerAddress
from runtime.cluster.calls import CallPart, GroupCaller
from tests.sim.network import NetworkSettings
from tests.unit.calls.support import World

ROLE = "policy"
PATIENCE_S = 30
"""How long a test waits for what must happen."""


class Worker:
    """The object in one rank. `calls` has the arguments of each call that has reached it."""

    METHODS = ("echo", "divide", "hold", "divide_or_hold")

    def __init__(self, rank, holding):
        self.rank = rank
        self.calls = []
        self.gates = defaultdict(asyncio.Event)
        self._holding = holding

    async def echo(self, *args, **kwargs):
        """Return the rank, and the arguments as they have arrived."""
        self.calls.append(args)
        return (self.rank, *args, kwargs) if kwargs else (self.rank, *args)

    async def divide(self, divisor):
        self.calls.append((divisor,))
        return 12 // divisor

    async def hold(self, gate="gate"):
        """Wait until the test opens that gate of this rank. None is no gate."""
        self.calls.append((gate,))
        if gate is not None:
            self._holding.put(self.rank)
            await self.gates[gate].wait()
        return self.rank

    async def divide_or_hold(self, divisor):
        if divisor is None:
            return await self.hold()
        return await self.divide(divisor)


class Ranks:
    """Workers, the agent of their host, and a `GroupCaller` in the program."""

    def __init__(self, count):
        self._holding = queue.SimpleQueue()
        self.workers = [Worker(rank, self._holding) for rank in range(count)]
        self._endpoints = []
        self._loop_thread = LoopThread(asyncio.Event().wait(), "ranks")
        agent = self._run(self._start())
        self.caller = GroupCaller(ROLE, [agent] * count)

    def wait_until_held(self, count):
        """Wait until so many more calls stand at a gate, and return their ranks."""
        return sorted(self._holding.get(timeout=PATIENCE_S) for _ in range(count))

    def release(self, *ranks, gate="gate"):
        for rank in ranks:
            self._loop_thread.call_soon(lambda rank=rank: self.workers[rank].gates[gate].set())

    def export(self, rank, methods):
        """Give a rank more methods, by name."""

        async def export():
            for name, method in methods.items():
                self._endpoints[rank].export(name, method)

        self._run(export())

    def kill(self, rank):
        self._run(self._world.kill(self._endpoints[rank], for_good=True))

    def count_calls(self):
        """Return how many calls each rank has got, after all that was sent has arrived."""
        everybody = CallPart(range(len(self.workers)), (), {})
        for _, future in self.caller.send("echo", [everybody]):
            future.result(PATIENCE_S)
        return [len(worker.calls) - 1 for worker in self.workers]

    def close(self):
        self._run(self._world.close())
        self._loop_thread.cancel()

    def _run(self, work):
        return self._loop_thread.submit(work).result(PATIENCE_S)

    async def _start(self):
        async def last_lines(request):
            name = request["actor"]
            return [f"last words of {name}"]

        planned = {"program": 1, "agent": 1, ROLE: len(self.workers)}
        self._world = World(planned, NetworkSettings(connect_s=0.01))
        self._world.install(await self._world.start("program-0"))
        for worker in self.workers:
            methods = {name: getattr(worker, name) for name in Worker.METHODS}
            self._endpoints.append(await self._world.start(f"{ROLE}-{worker.rank}", **methods))
        agent = await self._world.start("agent-0", **{"agent.ask": last_lines})
        return PeerAddress(agent.peer, agent.address.address, "@agent", host="node1")
