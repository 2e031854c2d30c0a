"""Forward HTTP to an S3 server, and fail on demand: `python s3_proxy.py SERVER_PORT RULES_FILE`.

The proxy prints the port on which it listens. It reads the rules anew for every request. A rule is
a line `METHOD PATH_PREFIX FAULT [TIMES]`, where `*` matches any method or path. The first rule that
matches and is not used up applies. The faults are:

    403, 503   (or another of ERROR_CODES) answer with this status and S3's error body,
               without forwarding
    hang       read the request, and never answer
    cut        forward half of the request's body, then reset the connection
    drop       forward the whole request, then reset the connection instead of answering
    truncate   forward half of the response's body, then reset the connection
    express    refuse what Amazon's directory buckets lack: Content-MD5,
               and listing a part of a name
"""

import asyncio
import contextlib
import functools
import socket
import struct
import sys
from asyncio import StreamReader, StreamWriter
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

ERROR_CODES = {
    "400": "InvalidRequest",
    "403": "AccessDenied",
    "429": "TooManyRequests",
    "501": "NotImplemented",
    "502": "BadGateway",
    "503": "SlowDown",
}


@dataclass
class Rule:
    method: str
    prefix: str
    fault: str
    times_left: float

    def matches(self, method: str, path: str) -> bool:
        if self.times_left == 0 or self.method not in ("*", method):
            return False
        return self.prefix == "*" or path.startswith(self.prefix)


class Rules:
    def __init__(self, file: Path) -> None:
        self._file = file
        self._text = ""
        self._rules: list[Rule] = []

    def take_fault(self, method: str, path: str) -> str | None:
        """Return the fault for a request, and count it against its rule."""
        text = self._file.read_text()
        if text != self._text:
            self._text = text
            self._rules = [parse_rule(*line.split()) for line in text.splitlines()]
        for rule in self._rules:
            if rule.matches(method, path):
                rule.times_left -= 1
                return rule.fault
        return None


def parse_rule(method: str, prefix: str, fault: str, times: str = "inf") -> Rule:
    return Rule(method, prefix, fault, float(times))


class Head:
    """The first line and the headers of a request or a response."""

    def __init__(self, raw: bytes) -> None:
        self.raw = raw
        first_line, *lines = raw.decode("latin-1").strip().split("\r\n")
        self.words = first_line.split()
        self.headers = {}
        for line in lines:
            name, _, value = line.lower().partition(":")
            self.headers[name] = value.strip()
        self.body_length = int(self.headers.get("content-length", 0))
        self.expects_continue = self.headers.get("expect") == "100-continue"
        self.closes = self.headers.get("connection") == "close"


@dataclass
class Connection:
    reader: StreamReader
    writer: StreamWriter

    async def read_head(self) -> Head:
        return Head(await self.reader.readuntil(b"\r\n\r\n"))

    async def copy_to(self, other: "Connection", count: int) -> None:
        while count > 0:
            piece = await self.reader.readexactly(min(count, 1 << 18))
            other.writer.write(piece)
            await other.writer.drain()
            count -= len(piece)

    async def copy_chunks_to(self, other: "Connection") -> None:
        size = None
        while size != 0:
            line = await self.reader.readuntil(b"\r\n")
            other.writer.write(line)
            size = int(line.split(b";")[0], 16)
            await self.copy_to(other, size + len(b"\r\n"))

    def reset(self) -> None:
        """Close with RST instead of FIN."""
        no_linger = struct.pack("ii", 1, 0)
        raw_socket = self.writer.get_extra_info("socket")
        raw_socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, no_linger)
        self.writer.transport.abort()


def find_express_refusal(request: Head) -> str | None:
    """Return the status for a request that directory buckets do not support."""
    if "content-md5" in request.headers:
        return "501"
    (prefix,) = parse_qs(urlsplit(request.words[1]).query).get("prefix", ["/"])
    return None if prefix.endswith("/") else "400"


async def refuse(client: Connection, request: Head, fault: str) -> None:
    """Read a request, and answer it with an error or not at all."""
    if request.expects_continue:
        client.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    await client.reader.readexactly(request.body_length)
    if fault == "hang":
        await client.reader.read()  # until the client gives up
        return
    body = ""
    if request.words[0] != "HEAD":
        body = f"<Error><Code>{ERROR_CODES[fault]}</Code><Message>injected</Message></Error>"
    head = f"HTTP/1.1 {fault} Injected\r\nContent-Length: {len(body)}\r\n\r\n"
    client.writer.write((head + body).encode())


async def forward(client: Connection, server: Connection, request: Head, fault: str | None) -> bool:
    """Forward a request and its response, and return whether the connection stays open."""
    server.writer.write(request.raw)
    if request.expects_continue:
        client.writer.write((await server.read_head()).raw)
    if fault == "cut":
        await client.copy_to(server, request.body_length // 2)
        client.reset()
        return False
    await client.copy_to(server, request.body_length)

    response = await server.read_head()
    if fault == "drop":
        client.reset()
        return False
    client.writer.write(response.raw)
    if fault == "truncate":
        await server.copy_to(client, response.body_length // 2)
        client.reset()
        return False

    has_body = request.words[0] != "HEAD" and response.words[1] not in ("204", "304")
    if has_body and response.headers.get("transfer-encoding") == "chunked":
        await server.copy_chunks_to(client)
    elif has_body:
        await server.copy_to(client, response.body_length)
    return not (request.closes or response.closes)


async def serve(server_port: int, rules: Rules, reader: StreamReader, writer: StreamWriter) -> None:
    client = Connection(reader, writer)
    server = Connection(*await asyncio.open_connection("127.0.0.1", server_port))
    with (
        contextlib.closing(client.writer),
        contextlib.closing(server.writer),
        contextlib.suppress(asyncio.IncompleteReadError, ConnectionError),
    ):
        while True:
            request = await client.read_head()
            fault = rules.take_fault(method=request.words[0], path=request.words[1])
            if fault == "express":
                fault = find_express_refusal(request)
            if fault == "hang" or fault in ERROR_CODES:
                await refuse(client, request, fault)
            elif not await forward(client, server, request, fault):
                return


async def main(server_port: int, rules: Rules) -> None:
    handler = functools.partial(serve, server_port, rules)
    async with await asyncio.start_server(handler, "127.0.0.1", 0, limit=1 << 20) as proxy:
        print(proxy.sockets[0].getsockname()[1], flush=True)
        await proxy.serve_forever()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), Rules(Path(sys.argv[2]))))
