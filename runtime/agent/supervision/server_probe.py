"""Ask a server once whether it is healthy, without blocking the event loop.

Only the status line of the answer matters, so the request is written by hand. That way no proxy
variable applies, no redirect is followed, and the agent imports no HTTP client.
"""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Literal, NamedTuple

from runtime.job.servers import READY_BY_TCP

_STATUS_LINE_PATTERN = rb"HTTP/\d(?:\.\d)? (\d{3})\b"
_REST_OF_ANSWER_TIMEOUT_S = 0.5
_READ_SIZE_BYTES = 1 << 16

Health = Literal["healthy", "failing", "silent", "unclear"]
"""A server is "failing" if it refuses connections or reports an error of its own. A server that
does not answer in time is "silent", and may only be busy.
"""

AnnounceProbe = Callable[[str, int, str], None]
"""Is told the address and the port that a request comes from, and its path, before it is sent."""


class ProbeResult(NamedTuple):
    """What one probe has found."""

    health: Health
    problem: str = ""
    """What was asked and what went wrong, in words."""


class ProbeTarget(NamedTuple):
    """Where a server is to listen. `ready` is the path of its health check, or "tcp"."""

    ip: str
    port: int
    ready: str

    @property
    def authority(self) -> str:
        """Return the address and the port as a URL has them."""
        host = f"[{self.ip}]" if ":" in self.ip else self.ip
        return f"{host}:{self.port}"

    @property
    def url(self) -> str:
        """Return the URL that clients get. It has no path."""
        scheme = "tcp" if self.ready == READY_BY_TCP else "http"
        return f"{scheme}://{self.authority}"


async def probe_server(
    target: ProbeTarget, timeout_s: float, announce: AnnounceProbe
) -> ProbeResult:
    """Connect to a server and, unless that is enough, request the path of its health check."""
    try:
        async with asyncio.timeout(timeout_s):
            health, problem = await _ask_server(target, announce)
    except TimeoutError:
        health = "silent"
        problem = f"no answer within {timeout_s:g} s"
    except OSError as error:
        # Count only a refused connection against the server. Other errors may be this agent's own,
        # such as a lack of descriptors.
        health = "failing" if isinstance(error, ConnectionRefusedError) else "unclear"
        problem = os.strerror(error.errno).lower() if error.errno else str(error)

    if health == "healthy":
        return ProbeResult(health)
    path = "" if target.ready == READY_BY_TCP else target.ready
    return ProbeResult(health, f"{target.url}{path}: {problem}")


async def _ask_server(target: ProbeTarget, announce: AnnounceProbe) -> ProbeResult:
    reader, writer = await asyncio.open_connection(target.ip, target.port)
    try:
        if target.ready == READY_BY_TCP:
            return ProbeResult("healthy")
        request = (
            f"GET {target.ready} HTTP/1.1\r\nHost: {target.authority}\r\nConnection: close\r\n\r\n"
        )
        own_ip, own_port, *_ = writer.get_extra_info("socket").getsockname()
        announce(own_ip, own_port, target.ready)
        writer.write(request.encode())
        try:
            status_line = await reader.readline()
        except ValueError:  # The line is longer than the reader's limit.
            status_line = b""
        await _discard_rest_of_answer(reader)
        return _judge_status_line(status_line)
    finally:
        writer.close()


async def _discard_rest_of_answer(reader: asyncio.StreamReader) -> None:
    """Let the server finish its answer, since many log an error if the client leaves before."""
    with suppress(TimeoutError, OSError):
        async with asyncio.timeout(_REST_OF_ANSWER_TIMEOUT_S):
            while await reader.read(_READ_SIZE_BYTES):
                pass


def _judge_status_line(status_line: bytes) -> ProbeResult:
    match = re.match(_STATUS_LINE_PATTERN, status_line)
    if match is None:
        return ProbeResult("unclear", 'the answer is not HTTP; ready = "tcp" only connects')
    status = int(match[1])
    if 200 <= status < 300:
        return ProbeResult("healthy")
    return ProbeResult("failing" if status >= 500 else "unclear", f"status {status}")
