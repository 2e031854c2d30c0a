"""Serves a job's admin endpoint on one host: its status, its files, and requests to stop.

A command on that host calls `AdminEndpoint` directly. A command on another machine starts `main`
through ssh or srun (`launcher/admin/admin_client.py`). So the endpoint needs no key and no open
port: anybody who can log in as the job's user may use it. `messages.py` declares the protocol.

Whoever wants logs reads them from the files. So a reader that dies or hangs costs the agent
nothing, and the end of a job waits for nobody.
"""

from __future__ import annotations

import asyncio
import math
import os
import re
import socket
from contextlib import suppress
from dataclasses import asdict
from typing import Any, get_args

from runtime.base.messages import Payload, decode, encode, get_tag
from runtime.errors import RuntimeFault, WireError
from runtime.processes import proctable, spawn
from runtime.processes.awake import timeout_awake
from runtime.processes.channel import Channel, FrameKind
from runtime.processes.disks import STUCK_S, find_log_folder, run_on_disk
from runtime.processes.jobdir import locate_admin_socket
from runtime.processes.proctable import ProcessInfo
from runtime.status import jobs, log_windows, logfiles
from runtime.status.history import history_files
from runtime.status.history.metric_history import read_curves
from runtime.status.history.time_records import read_times
from runtime.status.messages import (
    AdminEnvelope,
    AttemptAnswer,
    AttemptFileRequest,
    AttemptRequest,
    CurvesAnswer,
    CurvesRequest,
    ErrorRequest,
    EventsAnswer,
    EventsRequest,
    FileRequest,
    HostRequest,
    LogEndsRequest,
    LogFolderRequest,
    LogSearchRequest,
    LogsRequest,
    NoAgent,
    OutcomeAnswer,
    OutcomeRequest,
    Problem,
    ProcessesAnswer,
    ProcessesRequest,
    RecordAnswer,
    RecordRequest,
    TimesAnswer,
    TimesRequest,
)

_AGENT_TIMEOUT_S = 8.0
_REAPER_TIMEOUT_S = 2.0
"""How long the reaper of a killed agent gets to end the agent's descendants."""
_POLL_INTERVAL_S = 0.02
_HOST_REQUEST_TAGS = frozenset(map(get_tag, get_args(HostRequest)))
_LOG_FOLDER_REQUEST_TAGS = frozenset(map(get_tag, get_args(LogFolderRequest)))


def main() -> None:
    """Answer the requests on standard input one at a time, until the input ends."""
    asyncio.run(_serve_stdio())


async def _serve_stdio() -> None:
    channel = await Channel.open(os.dup(0), os.dup(1))
    endpoint = AdminEndpoint()
    while (frame := await channel.receive()) is not None:
        answer = await endpoint.answer(frame.unpack())
        channel.send_message(FrameKind.EVENT, answer)
    await endpoint.close()
    await channel.close()


class AdminEndpoint:
    """The server side of one admin connection to this host."""

    def __init__(self) -> None:
        self._agent: Channel | None = None
        self._processes: list[ProcessInfo] = []

    async def answer(self, data: dict[str, Any]) -> Any:
        """Serve an encoded request, and return the encoded answer."""
        try:
            envelope = decode(data, AdminEnvelope)
            if envelope.op not in _HOST_REQUEST_TAGS:
                # Forward the request without decoding it further, since the agent may run another
                # version than this process.
                return await self._forward_to_agent(envelope, data)
            request = decode(data, HostRequest)
        except WireError as error:
            return encode(Problem(str(error)))

        if isinstance(request, ProcessesRequest):
            return encode(await self._list_processes(envelope, request))
        # Give a search through the logs of all workers no timeout, since there may be many
        # thousands. It may run for as long as the client waits.
        is_search = isinstance(request, LogsRequest) and logfiles.ANY_WORKER in request.ranks
        try:
            return encode(
                await run_on_disk(
                    _answer_from_files,
                    envelope,
                    request,
                    timeout_s=math.inf if is_search else STUCK_S,
                )
            )
        except OSError as error:
            return encode(Problem(f"{envelope.log_dir}: {error.strerror}"))

    async def close(self) -> None:
        """Close the connection to the agent, if there is one."""
        if self._agent is not None:
            await self._agent.close()

    async def _forward_to_agent(self, envelope: AdminEnvelope, data: dict[str, Any]) -> Any:
        """Send an encoded request to this host's agent, and return its encoded answer."""
        try:
            async with timeout_awake(_AGENT_TIMEOUT_S):
                if self._agent is None:
                    path = locate_admin_socket(envelope.job_dir)
                    reader, writer = await asyncio.open_unix_connection(path)
                    self._agent = Channel(reader, writer.transport, writer)
                self._agent.send_message(FrameKind.COMMAND, data)
                frame = await self._agent.receive()
        except TimeoutError:
            return encode(Problem(f"the agent of {envelope.name} does not answer"))
        except OSError:
            return encode(NoAgent(gone=True))
        if frame is None:
            return encode(NoAgent(gone=True))
        return frame.unpack()

    async def _list_processes(
        self, envelope: AdminEnvelope, request: ProcessesRequest
    ) -> ProcessesAnswer:
        """Kill the job's processes if the request says so, wait, and list those that still run."""
        tree = find_agent_process_tree(*envelope.process)
        if tree:
            # Remember the processes now. Once the agent has exited, its descendants can no longer
            # be found.
            self._processes = tree
        if tree and request.kill:
            # Kill only the agent at first, since its reaper process then kills the rest. If the
            # reaper hangs too, kill the survivors here.
            spawn.kill_exact_process(tree[0])
            for process in await self._wait_for_exits(_REAPER_TIMEOUT_S):
                spawn.kill_exact_process(process)
        survivors = await self._wait_for_exits(request.wait_s)
        return ProcessesAnswer([(process.pid, process.name) for process in survivors])

    async def _wait_for_exits(self, timeout_s: float) -> list[ProcessInfo]:
        """Wait until the job's processes have exited, and return those that outlive the timeout."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                # Poll, since these processes are not our children, so `waitpid` cannot wait for
                # them.
                while any(map(proctable.is_alive, self._processes)):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_INTERVAL_S)
        return list(filter(proctable.is_alive, self._processes))


async def answer_from_log_folder(data: dict[str, Any]) -> Any:
    """Serve an encoded request for a `LogFolderHost`: read its folder, and refuse all else."""
    if data["op"] not in _LOG_FOLDER_REQUEST_TAGS:
        return encode(Problem("a log folder has only the job's files"))
    return await AdminEndpoint().answer(data)


def _answer_from_files(
    envelope: AdminEnvelope, request: FileRequest
) -> Payload | logfiles.LogBatch:
    """Answer a request by reading this host's files. This blocks."""
    match request:
        case RecordRequest():
            try:
                job = jobs.find_likeliest(request.job)
            except RuntimeFault as error:
                return Problem(str(error))
            return RecordAnswer(jobs.encode_record(job), socket.gethostname())
        case OutcomeRequest():
            folder = find_log_folder(envelope.log_dir)
            end = jobs.find_stored_outcome(folder, request.peer, os.path.basename(folder))
            if end is None:
                return OutcomeAnswer()
            return OutcomeAnswer(asdict(end.outcome), end.at)
        case LogsRequest():
            folder = find_log_folder(envelope.log_dir)
            if not os.path.isdir(folder):
                return Problem(f"there is no directory {folder}")
            return logfiles.read(
                folder, request.query, request.positions, set(request.ranks) - {logfiles.ANY_WORKER}
            )
        case EventsRequest():
            content = history_files.read_file(_locate_history(envelope, request.agent).events)
            return EventsAnswer(is_found=content is not None, content=content or b"")
        case CurvesRequest():
            return _answer_with_curves(_locate_history(envelope, request.agent))
        case TimesRequest():
            return _answer_with_times(_locate_history(envelope, request.agent), request.with_runs)
        case AttemptRequest():
            return _answer_about_attempt(find_log_folder(envelope.log_dir), request)


def _answer_about_attempt(log_folder: str, request: AttemptFileRequest) -> Payload:
    folder = os.path.join(log_folder, request.attempt.folder)
    if not os.path.isdir(folder):
        return AttemptAnswer()
    if isinstance(request, LogEndsRequest):
        return AttemptAnswer(is_found=True, windows=log_windows.read_ends(folder))
    if isinstance(request, ErrorRequest):
        return AttemptAnswer(is_found=True, error=log_windows.read_error(folder))
    if not re.fullmatch(log_windows.LOG_NAME_PATTERN, request.file):
        return Problem(f"{request.file!r} is no log; name one such as stdout.log")
    if isinstance(request, LogSearchRequest):
        result = log_windows.search(
            folder, request.file, request.text, request.offset, backwards=request.backwards
        )
        return AttemptAnswer(is_found=True, search=result)
    window = log_windows.read_window(folder, request.file, request.before, request.after)
    return AttemptAnswer(is_found=True, windows=[window])


def _locate_history(envelope: AdminEnvelope, agent: str) -> history_files.HistoryFiles:
    return history_files.locate_history_files(find_log_folder(envelope.log_dir), agent)


def _answer_with_curves(files: history_files.HistoryFiles) -> Payload:
    content = history_files.read_file(files.curves)
    if content is None:
        # An agent whose workers have reported nothing has only an event log.
        return CurvesAnswer(is_found=os.path.exists(files.events))
    try:
        return CurvesAnswer(is_found=True, curves=read_curves(content))
    except WireError as error:
        return Problem(f"{files.curves}: {error}")


def _answer_with_times(files: history_files.HistoryFiles, with_runs: bool) -> Payload:
    content = history_files.read_file(files.times)
    if content is None:
        return TimesAnswer(is_found=os.path.exists(files.events))
    try:
        return TimesAnswer(is_found=True, times=read_times(content, with_runs=with_runs))
    except WireError as error:
        return Problem(f"{files.times}: {error}")


def find_agent_process_tree(pid: int, start_time: int) -> list[ProcessInfo]:
    """Return the agent, then its reaper and its descendants. Return none if the agent is gone."""
    agent = proctable.read_process(pid)
    # The start time reveals whether another process has got the agent's pid.
    if agent is None or agent.started != start_time or not proctable.is_alive(agent):
        return []
    tree = [agent]
    # The agent was forked from its reaper, so the two have the same command line.
    parent = proctable.read_process(agent.parent)
    if parent and proctable.read_command_line(parent.pid) == proctable.read_command_line(pid):
        tree.append(parent)
    return [*tree, *proctable.list_descendants(pid)]
