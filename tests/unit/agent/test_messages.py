"""The messages between launcher and agent survive the pipe, and malformed ones do no harm."""

import asyncio
import os

import pytest

from runtime.agent import messages
from runtime.agent.launcher_connection import LauncherConnection
from runtime.control.failures import Death
from runtime.processes.channel import OUTPUT_WINDOW_BYTES, Channel, Frame, FrameKind, pack_message
from runtime.processes.stdio.records import StreamId
from runtime.status.report import Outcome

NOT_UTF_8 = os.fsdecode(b"caf\xe9")
STDOUT = StreamId("w", 0, 0, "stdout")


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
    launcher, agent = await connect()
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


async def connect():
    """Return the launcher's and the agent's ends of a new pipe."""
    commands_read, commands_write = os.pipe()
    events_read, events_write = os.pipe()
    launcher = await Channel.open(events_read, commands_write)
    return launcher, LauncherConnection(await Channel.open(commands_read, events_write))


async def test_output_has_room_again_when_it_is_taken_or_the_launcher_is_gone():
    launcher, agent = await connect()
    agent.send_output(STDOUT, bytes(OUTPUT_WINDOW_BYTES), 0)
    assert not agent.has_room.is_set()
    receiving = asyncio.create_task(agent.receive_command())
    launcher.send_message(FrameKind.COMMAND, messages.OutputTakenCommand(1000))
    await agent.has_room.wait()

    agent.send_output(STDOUT, bytes(1000), 0)
    assert not agent.has_room.is_set()
    await launcher.close()
    assert await receiving is None
    assert agent.has_room.is_set()
    await agent.close()


async def test_the_final_report_waits_for_a_launcher_that_reads_late():
    launcher, agent = await connect()
    agent.send_output(STDOUT, bytes(5_000_000), 0)
    agent.send_final_report(messages.EndEvent())
    closing = asyncio.create_task(agent.close())
    await asyncio.wait([closing], timeout=1.2)  # A channel by itself gives up after a second.
    assert (await launcher.receive()).kind is FrameKind.STDOUT
    assert (await launcher.receive()).decode(messages.AgentEvent) == messages.EndEvent()
    await asyncio.gather(closing, launcher.close())


async def test_closing_can_give_up_on_a_launcher_that_reads_nothing():
    launcher, agent = await connect()
    agent.send_output(STDOUT, bytes(5_000_000), 0)
    await agent.close(stall_timeout_s=0.05)
    assert await launcher.receive() is None
    await launcher.close()
