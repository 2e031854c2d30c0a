"""An agent's part in saving states: it starts a writer for each save, and asks the control plane for it.

A worker connects once for each save (`checkpoint/handing.py`). From the agent's first answer on, the save does not need
the worker any more.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from typing import Any

from runtime import aio
from runtime.errors import RuntimeFault
from runtime.host.starting import Ask
from runtime.processes.jobdir import saves_socket
from runtime.processes.writers import start_writer

_LONGEST_LINE = 64 << 20
_QUIET_S = 1.0


class Saves(aio.Service):
    """`ask` must raise where the control plane is out of reach. `notify` gets events for the launcher."""

    def __init__(self, job_dir: str, ask: Ask, notify: Callable[[dict[str, Any]], None]) -> None:
        super().__init__("saves")
        self._path, self._ask, self._notify = saves_socket(job_dir), ask, notify
        self._server: asyncio.Server | None = None
        self._abandoned = asyncio.Event()

    async def drain(self, limit_s: float, *, of_all: bool) -> None:
        """Wait for the saves of this host, or `of_all` hosts."""
        own = set(self._tasks)

        async def finish() -> None:
            if own:
                await asyncio.wait(own)
            if of_all:
                await self._commits({"op": "settled"})

        ends = {self.spawn(finish(), "drain"), self.spawn(self._abandoned.wait(), "abandoned")}

        async def ended_within(seconds: float) -> bool:
            done, _ = await asyncio.wait(ends, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
            return bool(done)

        if await ended_within(min(_QUIET_S, limit_s)):
            return
        if of_all:
            text = f"a checkpoint is still being written: waiting up to {limit_s:g} s"
            self._notify({"event": "draining", "text": text})
        if not await ended_within(limit_s - _QUIET_S) and of_all:
            text = f"a checkpoint was not written within {limit_s:g} s (--drain-timeout) and is given up"
            self._notify({"event": "message", "text": text})

    def abandon(self) -> None:
        """`drain` waits for nothing."""
        self._abandoned.set()

    async def _on_start(self) -> None:
        def connected(reader: asyncio.StreamReader, worker: asyncio.StreamWriter) -> None:
            if self.running:
                self.spawn(self._serve(reader, worker), "save")

        self._server = await asyncio.start_unix_server(connected, self._path, limit=_LONGEST_LINE)

    async def _on_close(self) -> None:
        if self._server is not None:
            self._server.close()

    async def _serve(self, reader: asyncio.StreamReader, worker: asyncio.StreamWriter) -> None:
        with closing(worker):
            try:
                request = json.loads(await reader.readline())
                if "settled" in request:
                    await self._commits({"op": "settled", **request["settled"]})
                    return
                _say(worker, outcome := await self._save(request, worker))
                if outcome["error"] and reader.at_eof():  # nobody else will tell
                    step = request["begin"]["step"]
                    text = f"step {step} of {request['name']} is not saved: {outcome['error']}"
                    self._notify({"event": "message", "text": text})
            except (OSError, ValueError, RuntimeFault) as error:
                _say(worker, {"error": str(error)})

    async def _save(
        self, request: dict[str, Any], worker: asyncio.StreamWriter
    ) -> Mapping[str, Any]:
        begin, memory = request["begin"], os.open(request["memory"], os.O_RDWR)
        try:
            pid, link = start_writer(memory, begin["path"], request["pid"])
        finally:
            os.close(memory)
        with link:
            # The control plane hears of the save before it can hear of the worker's death: both go the same way.
            asyncio.get_running_loop().call_soon(_say, worker, {})
            begin["token"] = await self._commits({"op": "begin", **begin})
            who = {"token": begin["token"], "rank": begin["rank"]}
            outcome = await self._relay(request, who, link, worker)
        if outcome is None:
            error = f"the writer of {request['name']} (process {pid}) has died"
            await self._commits({"op": "failed", **who, "error": error})
            outcome = await self._commits({"op": "outcome", **who})
        with suppress(ChildProcessError):
            while not os.waitpid(pid, os.WNOHANG)[0]:  # noqa: ASYNC110, ASYNC222 - it has closed its files
                await asyncio.sleep(0.005)
        return dict(outcome)

    async def _relay(
        self,
        request: Mapping[str, Any],
        who: Mapping[str, Any],
        link: socket.socket,
        worker: asyncio.StreamWriter,
    ) -> Any:
        """The writer's outcome; None if it dies."""
        lines, writer = await asyncio.open_unix_connection(sock=link.dup(), limit=_LONGEST_LINE)
        with closing(writer):
            _say(writer, request)
            while (said := await _heard(lines)) is not None and "error" not in said:
                if "ask" in said:
                    _say(writer, await self._commits({**said["ask"], **who}))
                else:
                    _say(worker, said)
        return said

    async def _commits(self, message: Mapping[str, Any]) -> Any:
        return await self._ask("commits", {**message, "quiet": True})


async def _heard(lines: asyncio.StreamReader) -> Any:
    with suppress(OSError, ValueError):
        return json.loads(await lines.readline())


def _say(to: asyncio.StreamWriter, message: Mapping[str, Any]) -> None:
    if not to.is_closing():
        to.write(json.dumps(message).encode() + b"\n")
