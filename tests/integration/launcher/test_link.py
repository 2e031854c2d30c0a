"""A link through a local process, as `ssh` is one."""

from __future__ import annotations

import asyncio
import sys

from runtime.launcher.connections.link import AgentLink
from runtime.plan.plan import Host
from runtime.processes import spawn
from runtime.processes.channel import FrameKind


async def test_what_another_host_says_cannot_steer_our_terminal() -> None:
    script = r"printf 'first\n\033[2Jno \033]0;x\a\tway\n\n' >&2"
    link = await AgentLink.start_through(Host("h1", local=False), ["sh", "-c", script])
    await link.wait_for_exit(5)
    await link.close()
    assert link.stderr == ("first", "no  ]0;x way")


async def test_an_agent_whose_job_does_not_come_in_time_ends() -> None:
    argv = [sys.executable, "-c", spawn.make_agent_code(1)]
    link = await AgentLink.start_through(Host("h1", local=False), argv)
    link.channel.send_message(FrameKind.COMMAND, {"op": "greet"})
    async with asyncio.timeout(20):
        hello = await link.channel.receive()
        assert hello is not None
        assert hello.unpack()["event"] == "hello"
        assert await link.channel.receive() is None
    assert await link.wait_for_exit(5) == spawn.ExitStatus()
    await link.close()
