"""Serve `peer-runtime debug` in a job that another launcher has started, such as torchrun.

Such a job has no record and no admin server. So the command is given the job's private folder on
one of the hosts, and the socket there answers nothing but a `DebugRequest`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from runtime.agent.debug_relay import DebugRelay
from runtime.base.messages import decode
from runtime.errors import RuntimeFault
from runtime.processes.channel import Channel, FrameKind
from runtime.processes.jobdir import locate_admin_socket
from runtime.status.debug_protocol import DebugRequest
from runtime.status.messages import Problem


@asynccontextmanager
async def serve_debug_requests(relay: DebugRelay, job_dir: str) -> AsyncIterator[None]:
    """Answer one request on each connection to the job's admin socket, during the block."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        channel = Channel(reader, writer.transport, writer)
        try:
            if frame := await channel.receive():
                request = decode(frame.unpack(), DebugRequest)
                channel.send_message(FrameKind.EVENT, await relay.ask(request))
        except RuntimeFault as error:
            channel.send_message(FrameKind.EVENT, Problem(str(error)))
        finally:
            await channel.close()

    server = await asyncio.start_unix_server(answer, locate_admin_socket(job_dir))
    try:
        yield
    finally:
        server.close()
