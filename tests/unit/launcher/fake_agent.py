"""An agent that a test plays at the other end of a link."""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable, Sequence
from typing import Any

import msgpack

from runtime.base.messages import encode
from runtime.plan.assignment import Assignment
from runtime.plan.plan import Host
from runtime.processes.channel import Frame, FrameKind
from runtime.processes.spawn import ExitStatus


class FakeAgent:
    """An agent as its link shows it: `told` is what it was sent, `says` sends an event up."""

    def __init__(self, host: Host) -> None:
        self.host, self.local, self.pid = host, host.local, 0
        self.channel, self.hello, self.way = self, None, None
        self.told: list[dict[str, Any]] = []
        self.job: Assignment | None = None
        self.exit: asyncio.Future[ExitStatus] = asyncio.get_running_loop().create_future()
        self.words = ""
        self._frames: asyncio.Queue[Frame | None] = asyncio.Queue()
        self.answers: Callable[[dict[str, Any]], None] = lambda message: None

    def says(self, event: str, **values: Any) -> None:
        self._frames.put_nowait(Frame(FrameKind.EVENT, msgpack.packb({"event": event, **values})))

    def dies(self, exit: ExitStatus | None = None, words: str = "") -> None:
        if not self.exit.done():
            self.words = words
            self.exit.set_result(exit or ExitStatus())
            self._frames.put_nowait(None)

    def ops(self, without: Sequence[str] = ("ping", "register")) -> list[str]:
        return [m["op"] for m in self.told if m["op"] not in without]

    # -- as a link and its channel ------------------------------------------------------------

    def send(self, kind: FrameKind, body: bytes) -> None:
        if kind is FrameKind.JOB:
            self.job = pickle.loads(body)

    def send_message(self, kind: FrameKind, command: Any) -> None:
        message = encode(command)
        self.told.append(message)
        self.answers(message)

    async def drain(self) -> None: ...

    async def receive(self) -> Frame | None:
        return await self._frames.get()

    async def close(self, timeout: float = 1.0) -> None: ...

    def forget_stderr(self) -> None: ...

    def get_last_stderr_line(self) -> str:
        return self.words

    def kill(self) -> None:
        self.dies(ExitStatus(signal=9))

    disown = kill

    async def wait_for_exit(self, timeout: float = 2.0) -> ExitStatus:
        await asyncio.wait({self.exit}, timeout=timeout)
        self.kill()
        return await self.exit
