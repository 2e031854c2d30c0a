"""The messages between launcher and agent survive the pipe, and malformed ones do no harm."""

import asyncio
import os

import pytest

from runtime.agent import messages
from runtime.agent.launcher_connection import LauncherConnection
from runtime.control.failures import Death
from runtime.processes.channel import Channel, Frame, FrameKind, pack_message
from runtime.status.report import Outcome

NOT_UTF_8 = os.fsdecode(b"caf\xe9")


@pytest.mark.parametrize(
    "event",
    [
        messages.EndEvent(),
        messages.EndEvent(
            Outcome(1, "failed", failures=(Death("w-0", "w", 0, last_lines=[NOT_UTF_8]),)),
            decides=True,
        ),
        messages.ExitedEvent("w-0", NOT_UTF_8),
        messages.ProbedEvent(attempts={"10.0.0.1": ("10.0.0.2", "")}),
    ],
)
def test_an_event_arrives_as_it_was_sent(event):
    assert Frame(FrameKind.EVENT, pack_message(event)).decode(messages.AgentEvent) == event


async def test_a_malformed_command_is_skipped_and_a_ping_is_answered(caplog):
    commands_read, commands_write = os.pipe()
    events_read, events_write = os.pipe()
    launcher = await Channel.open(events_read, commands_write)
    agent = LauncherConnection(await Channel.open(commands_read, events_write))
    stop = messages.StopCommand("enough", 130)
    for command in ({"op": "stop"}, {"op": "dance"}, messages.PingCommand(vital=False), stop):
        launcher.send_message(FrameKind.COMMAND, command)

    assert await agent.receive_command() == stop
    assert (await launcher.receive()).decode(messages.AgentEvent) == messages.PongEvent()
    assert caplog.text.count("a command of the launcher is ignored") == 2
    await asyncio.gather(launcher.close(), agent.close())


async def test_a_detached_agents_log_goes_on_under_its_name_after_a_rotation(tmp_path, capfd):
    agent = LauncherConnection(await Channel.open(*os.pipe()))
    log = tmp_path / "agent_0.log"
    agent.log_path = str(log)
    await agent.detach()  # `capfd` puts this process's standard error back afterwards.

    log.rename(tmp_path / "agent_0.log.1")
    agent.send_log_line("a warning")
    agent._log_writer.shutdown()  # This waits for the write.
    await agent.close()

    assert log.read_text() == "a warning\n"
