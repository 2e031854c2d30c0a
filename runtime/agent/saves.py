"""An agent's part in saving states: it runs their writers, and asks the control plane for them.

A worker connects once for each save, and sends the descriptor of its memory and then its request
(`checkpoint/staging.py`). From the agent's first answer on, the save does not need the worker.
"""

from __future__ import annotations

import asyncio
import errno
import json
import os
import socket
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from typing import Any

from runtime.agent.idle_writers import IdleWriters, WriterProcess
from runtime.agent.starting import Ask
from runtime.base import aio, limits
from runtime.errors import RuntimeFault
from runtime.processes import descriptors
from runtime.processes.jobdir import locate_saves_socket
from runtime.processes.writers import start_writer
from runtime.transport.unix_listener import UnixListener, wait_until_readable

_LONGEST_LINE = 64 << 20
_QUIET_S = 1.0


class Saves(aio.Service):
    """`ask` must raise where the control plane is out of reach. `notify` gets events for the launcher."""

    def __init__(self, job_dir: str, ask: Ask, notify: Callable[[dict[str, Any]], None]) -> None:
        super().__init__("saves")
        self._ask = ask
        self._notify = notify
        self._listener = UnixListener(locate_saves_socket(job_dir), self._on_connection)
        self._idle_writers = IdleWriters()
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
        await self._idle_writers.start()
        self._listener.open()

    async def _on_close(self) -> None:
        self._listener.close()
        await self._idle_writers.close()

    def _on_connection(self, connection: socket.socket) -> None:
        if not self.running:
            connection.close()
            return
        task = self.spawn(self._serve(connection), "save")
        task.add_done_callback(lambda _: connection.close())

    async def _serve(self, connection: socket.socket) -> None:
        # An error of the connection means that the worker has died before its save began.
        with suppress(OSError), ExitStack() as held:
            # A stream would drop the descriptor, so that is received first.
            await wait_until_readable(connection)
            memory = descriptors.receive(connection)
            if memory is not None:
                held.callback(os.close, memory)
            # The stream takes the descriptor over: there may be no room for a duplicate.
            own = socket.socket(fileno=connection.detach())
            reader, worker = await asyncio.open_unix_connection(sock=own, limit=_LONGEST_LINE)
            held.callback(worker.close)
            try:
                await self._answer(reader, worker, memory)
            except OSError as error:
                _say(worker, {"error": f"in its agent: {limits.explain(error)}"})
            except (ValueError, RuntimeFault) as error:
                _say(worker, {"error": str(error)})

    async def _answer(
        self, reader: asyncio.StreamReader, worker: asyncio.StreamWriter, memory: int | None
    ) -> None:
        request = json.loads(await reader.readline())
        if "settled" in request:
            await self._commits({"op": "settled", **request["settled"]})
            return
        outcome = await self._save(request, self._get_writer(request, memory), worker)
        _say(worker, outcome)
        if outcome["error"] and reader.at_eof():  # nobody else will tell
            step = request["begin"]["step"]
            text = f"step {step} of {request['name']} is not saved: {outcome['error']}"
            self._notify({"event": "message", "text": text})

    def _get_writer(self, request: Mapping[str, Any], memory: int | None) -> WriterProcess:
        """Hand the memory to the writer of the trainer's last save, or to a new one."""
        if memory is None:
            raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        path = request["begin"]["path"]
        trainer = request["pid"]
        writer = self._idle_writers.take(memory, path, trainer)
        if writer is None:
            pid, link = start_writer(memory, path, trainer)
            writer = WriterProcess(pid, link, path, trainer)
        return writer

    async def _save(
        self, request: dict[str, Any], writer: WriterProcess, worker: asyncio.StreamWriter
    ) -> Mapping[str, Any]:
        begin = request["begin"]
        with ExitStack() as held:
            held.enter_context(writer.link)
            # The control plane hears of the save before it can hear of the worker's death: both go
            # the same way.
            asyncio.get_running_loop().call_soon(_say, worker, {})
            begin["token"] = await self._commits({"op": "begin", **begin})
            who = {"token": begin["token"], "rank": begin["rank"]}
            error = f"the writer of {request['name']} (process {writer.pid}) has died"
            try:
                outcome = await self._relay(request, who, writer.link, worker)
            except OSError as cause:  # The other ranks would wait for this one.
                outcome = None
                error = f"in the agent of {request['name']}: {limits.explain(cause)}"
            if outcome is not None and outcome.pop("stays") and self._idle_writers.running:
                held.pop_all()
                self._idle_writers.keep(writer)
                return dict(outcome)
        if outcome is None:
            await self._commits({"op": "failed", **who, "error": error})
            outcome = await self._commits({"op": "outcome", **who})
        await writer.wait()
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
