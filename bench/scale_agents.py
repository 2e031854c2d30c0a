"""Measure the share of a core that 1,000 agents cost a replicated master.

`bench.scale` shows the figure. `python -m bench.scale_agents AGENTS` prints it as JSON.

The agents are real ones without workers, all in a second process, each with its own encrypted TCP
connection.
"""

from __future__ import annotations

import asyncio
import json
import os
import resource
import sys
import time
from multiprocessing import Pipe
from types import SimpleNamespace
from typing import Any

from runtime.agent.session import AgentSession
from runtime.calls.endpoint import Endpoint
from runtime.control.messages import GetHeartbeats
from runtime.job import JobSpec
from runtime.plan.assignment import Assignment
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport, generate_keys


async def start_agent(rank: int, keys: Any, first: Any, entry: dict[str, Any]) -> AgentSession:
    """Start the session of the agent with node rank `rank`, without workers."""
    endpoint = Endpoint(
        ZmqTransport(f"@agent-{rank}.0", "tcp://127.0.0.1:0", SocketSettings(security=keys))
    )
    await endpoint.start()
    assignment = Assignment(
        "j",
        JobSpec("j", {}),
        f"h{rank}",
        "",
        "",
        "",
        {},
        node_rank=rank,
        address="127.0.0.1",
        entry=entry,
    )
    session = AgentSession(assignment, endpoint, first)
    await session.start()
    steps = {f"trainer-{8 * rank + n}": 1000 for n in range(8)}
    # This stands in for an agent whose eight workers have reported a step.
    workers = SimpleNamespace(apply=id, read_steps=steps.copy, ended=asyncio.Future())
    session.spawn(session.run(workers), "run")
    return session


async def run_other_agents(count: int, keys: Any, pipe: Any) -> None:
    first = pipe.recv()
    sessions = [await start_agent(rank, keys, first, {}) for rank in range(1, count)]
    pipe.send(len(sessions))
    await asyncio.to_thread(pipe.poll, None)
    os._exit(0)


async def run_master(count: int, keys: Any, pipe: Any) -> None:
    """Start the first agent, wait for the others, and print what they cost it."""
    session = await start_agent(
        0,
        keys,
        None,
        {"settings": {}, "roles": [], "nodes": [{"name": f"h{n}"} for n in range(count)]},
    )
    pipe.send(session.client.address)
    await asyncio.to_thread(pipe.recv)
    await asyncio.sleep(3)
    before = time.process_time()
    await asyncio.sleep(10)
    share = (time.process_time() - before) / 10
    heartbeats = await session.ask(GetHeartbeats())
    quiet = heartbeats.quiet_s
    figures = {"share of a core, %": 100 * share, "longest silence, s": max(quiet.values())}
    print(json.dumps(figures | {"agents": len(quiet)}), flush=True)
    pipe.send(session.is_master)
    os._exit(0)


def main() -> None:
    """Fork into the master's process and the process of all other agents."""
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    count = int(sys.argv[1]) if sys.argv[1:] else 1000
    keys = generate_keys()
    master_end, others_end = Pipe()
    if os.fork():
        asyncio.run(run_master(count, keys, master_end))
    else:
        asyncio.run(run_other_agents(count, keys, others_end))


if __name__ == "__main__":
    main()
