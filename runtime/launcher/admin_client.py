"""Reaches the door (`status/admin.py`) on a host of a job: directly here, else by the way that its agent was started."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from functools import partial
from typing import Any

from runtime.base.version import VERSION, describe_mismatch
from runtime.errors import RuntimeFault
from runtime.launcher import ssh
from runtime.launcher.link import AgentLink
from runtime.plan.plan import Host
from runtime.processes import spawn
from runtime.processes.awake import timeout_awake
from runtime.processes.channel import FrameKind
from runtime.status import jobs
from runtime.status.admin import AdminEndpoint
from runtime.status.records import JobHost, RemoteShell

ANSWER_TIMEOUT_S = 10.0
"""How long a host has to be reached, and then for each answer."""

AdminConnection = Callable[..., Awaitable[dict[str, Any]]]
"""`ask(op, **values)` gives the door's answer. One question at a time."""
_Answer = Callable[[dict[str, Any]], Awaitable[dict[str, Any]]]


@asynccontextmanager
async def connect_admin(
    host: JobHost, gate: asyncio.Semaphore | None = None
) -> AsyncIterator[AdminConnection]:
    """Ask one host; `gate` is held during the login. Raises `RuntimeFault` with the reason when the host cannot be
    reached, does not answer, or cannot do what it was asked."""
    async with AsyncExitStack() as stack:
        if jobs.is_here(host):
            door = AdminEndpoint()
            stack.push_async_callback(door.close)
            answer: _Answer = door.answer
        elif host.way is None:
            raise RuntimeFault("no way there is known")
        else:
            async with gate or nullcontext(), _in_time():
                answer = await _log_in(host.name, host.way, stack)
        yield partial(_ask, host, answer)


async def _ask(host: JobHost, answer: _Answer, op: str, /, **values: Any) -> dict[str, Any]:
    async with _in_time():
        found = await answer({**host._asdict(), "op": op, "version": VERSION, **values})
    if "problem" in found:
        raise RuntimeFault(str(found["problem"]))
    return found


async def _log_in(name: str, way: RemoteShell, stack: AsyncExitStack) -> _Answer:
    token = secrets.token_hex(8)
    code = ssh.announce_package(spawn.ROOT, token, spawn.make_bootstrap_code("runtime.status.door"))
    command = ssh.build_remote_command(way.python, code, token)
    link = await AgentLink.start_through(Host(name, local=False), [*way.words, command])
    stack.push_async_callback(link.close)
    stack.callback(link.kill)
    _, noise = await link.read_marker(token)
    package, _ = await link.read_marker(token)

    async def answer(question: dict[str, Any]) -> dict[str, Any]:
        link.channel.send_message(FrameKind.COMMAND, question)
        frame = await link.channel.receive()
        if frame is not None:
            return frame.unpack()
        if package not in (None, ssh.NO_PACKAGE, VERSION):
            raise RuntimeFault(describe_mismatch(name, str(package)))
        failure = ssh.explain_failure(name, await link.words(noise), way.python, spawn.ROOT)
        raise RuntimeFault(failure.reason)

    return answer


@asynccontextmanager
async def _in_time() -> AsyncIterator[None]:
    try:
        async with timeout_awake(ANSWER_TIMEOUT_S):
            yield
    except TimeoutError:
        raise RuntimeFault(f"no answer within {ANSWER_TIMEOUT_S:g} s") from None
    except OSError as error:
        raise RuntimeFault(str(error)) from None
