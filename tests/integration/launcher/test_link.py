"""A link through a local process, as `ssh` is one."""

from __future__ import annotations

import asyncio
import sys

from runtime.launcher.agent_state import describe_link_exit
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


async def test_a_banner_of_the_login_does_not_explain_a_later_end() -> None:
    script = "echo Welcome >&2; read -r line; exit 255"
    link = await AgentLink.start_through(Host("h1", local=False), ["sh", "-c", script])
    while not link.stderr:  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    link.forget_stderr()
    link.channel.send(FrameKind.JOB, b"\n")
    cause = describe_link_exit(link, await link.wait_for_exit(30))
    await link.close()
    assert cause == "its connection ended with exit 255: or its agent was killed"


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
