"""The share of a core that 1,000 agents cost a replicated master:
`python -m bench.master [AGENTS]`.

The agents are real ones without workers, all in a second process, each with its own encrypted TCP
connection.
"""

from __future__ import annotations

import asyncio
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


async def agent(rank: int, keys: Any, first: Any, entry: dict[str, Any]) -> AgentSession:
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
    await (session := AgentSession(assignment, endpoint, first)).start()
    steps = {f"trainer-{8 * rank + n}": 1000 for n in range(8)}
    session.spawn(
        session.run(SimpleNamespace(apply=id, read_steps=steps.copy, ended=asyncio.Future())), "run"
    )
    return session


async def others(count: int, keys: Any, pipe: Any) -> None:
    first = pipe.recv()
    sessions = [await agent(rank, keys, first, {}) for rank in range(1, count)]
    pipe.send(len(sessions))
    await asyncio.to_thread(pipe.poll, None)
    os._exit(0)


async def master(count: int, keys: Any, pipe: Any) -> None:
    session = await agent(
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
    share, quiet = (
        (time.process_time() - before) / 10,
        (await session.ask(GetHeartbeats())).quiet_s,
    )
    print(
        (
            f"{len(quiet)} agents, none silent for more than {max(quiet.values()):.1f} s: "
            f"{share:.0%} of a core"
        ),
        flush=True,
    )
    pipe.send(session.is_master)
    os._exit(0)


if __name__ == "__main__":
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    agents, key, ends = int(sys.argv[1]) if sys.argv[1:] else 1000, generate_keys(), Pipe()
    asyncio.run(master(agents, key, ends[0]) if os.fork() else others(agents, key, ends[1]))
