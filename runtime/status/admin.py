"""The one door to a job from outside: it runs on a host of the job, and answers from its agent, files and processes.

A command on that host uses `AdminEndpoint` itself; from elsewhere ssh or srun starts `main` (`launcher/admin_client.py`). So asking a job
needs no key and no open port: whoever can log in there as its user may ask.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from runtime.base import syscalls
from runtime.errors import RuntimeFault
from runtime.processes import proctable
from runtime.processes.awake import timeout_awake
from runtime.processes.channel import Channel, FrameKind
from runtime.processes.disks import find_log_folder, run_on_disk
from runtime.processes.jobdir import locate_admin_socket
from runtime.processes.proctable import ProcessInfo
from runtime.status import jobs, logfiles

_AGENT_S, _DIES_S, _LOOK_S = 8.0, 2.0, 0.02


def main() -> None:
    """Answer one question after the other, until the input ends."""
    asyncio.run(_answer_all())


async def _answer_all() -> None:
    channel, door = await Channel.open(os.dup(0), os.dup(1)), AdminEndpoint()
    while (frame := await channel.receive()) is not None:
        channel.send_message(FrameKind.EVENT, await door.answer(frame.unpack()))
    await door.close()
    await channel.close()


class AdminEndpoint:
    """One visit to this host. Each question has an `op`, and the host's `name`, `log_dir`, `job_dir` and `process`.

    - outcome{peer}: how the job ended, if that is written down
    - record{job}: the record of the newest job of that id or name, and this machine's name
    - logs{query, ranks, positions}: a `logfiles.LogBatch`
    - left{within, kill}: the job's processes that are still there after so many seconds
    - all others go to the agent (`agent/admin_server.py`); {gone} if there is none

    {problem} is the answer to what cannot be done. Commands of other versions ask here, too, to
    read logs and to stop jobs: add to these questions and answers, but change none.
    """

    def __init__(self) -> None:
        self._agent: Channel | None = None
        self._processes: list[ProcessInfo] = []

    async def answer(self, question: Mapping[str, Any]) -> dict[str, Any]:
        if question["op"] in ("outcome", "logs", "record"):
            try:
                return await run_on_disk(_from_files, question)
            except OSError as error:
                return {"problem": f"{question['log_dir']}: {error.strerror}"}
        if question["op"] == "left":
            return {"left": [(info.pid, info.name) for info in await self._left(question)]}
        try:
            async with timeout_awake(_AGENT_S):
                return await self._from_agent(question)
        except TimeoutError:
            return {"problem": f"the agent of {question['name']} does not answer"}
        except OSError:
            return {"gone": True}

    async def close(self) -> None:
        if self._agent is not None:
            await self._agent.close()

    async def _from_agent(self, question: Mapping[str, Any]) -> dict[str, Any]:
        if self._agent is None:
            reader, writer = await asyncio.open_unix_connection(
                locate_admin_socket(question["job_dir"])
            )
            self._agent = Channel(reader, writer.transport, writer)
        self._agent.send_message(FrameKind.COMMAND, dict(question))
        frame = await self._agent.receive()
        return {"gone": True} if frame is None else frame.unpack()

    async def _left(self, question: Mapping[str, Any]) -> list[ProcessInfo]:
        if found := _tree(*question["process"]):  # without the agent nothing leads to the others
            self._processes = found
        if question.get("kill") and found:
            _kill(found[0])  # its guard ends the rest; if that hangs, too, we do
            for info in await self._outliving(_DIES_S):
                _kill(info)
        return await self._outliving(question["within"])

    async def _outliving(self, within: float) -> list[ProcessInfo]:
        with suppress(TimeoutError):
            async with asyncio.timeout(within):
                while any(map(proctable.is_alive, self._processes)):  # noqa: ASYNC110 - they are not our children
                    await asyncio.sleep(_LOOK_S)
        return list(filter(proctable.is_alive, self._processes))


def _from_files(question: Mapping[str, Any]) -> dict[str, Any]:
    if question["op"] == "record":
        try:
            job = jobs.find_matching(question["job"])[0]
        except RuntimeFault as error:
            return {"problem": str(error)}
        return {"record": jobs.encode_record(job), "machine": socket.gethostname()}
    folder = find_log_folder(question["log_dir"])
    if question["op"] == "outcome":
        kept = jobs.find_stored_outcome(folder, question["peer"], os.path.basename(folder))
        return {"outcome": asdict(kept.outcome), "at": kept.at} if kept else {}
    if not os.path.isdir(folder):
        return {"problem": f"there is no directory {folder}"}
    query, ranks = logfiles.LogQuery(*question["query"]), set(map(tuple, question["ranks"]))
    return asdict(logfiles.read(folder, query, question["positions"], ranks))


def _tree(pid: int, started: int) -> list[ProcessInfo]:
    """The agent, its guard and all that it has started; nothing if another process has its pid by now."""
    agent = proctable.read_process(pid)
    if agent is None or agent.started != started or not proctable.is_alive(agent):
        return []
    above = proctable.read_process(agent.parent)
    guard = (
        [above]
        if above and proctable.read_command_line(above.pid) == proctable.read_command_line(pid)
        else []
    )
    return [agent, *guard, *proctable.list_descendants(pid)]


def _kill(info: ProcessInfo) -> None:
    """That process, and none that has got its number since."""
    with (
        suppress(ProcessLookupError),
        open(syscalls.pidfd_open(info.pid), "rb", buffering=0) as held,
    ):
        if proctable.is_alive(info):
            syscalls.pidfd_send_signal(held.fileno(), signal.SIGKILL)
