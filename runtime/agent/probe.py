"""An agent's part in choosing addresses (`addresses.py`): the first one listens, the others connect to it.

The launcher gives them a secret: its first half is the question, its second the answer. So a stranger gets no byte,
and neither an echo nor another machine with the same address is taken for the first host.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from runtime.errors import RuntimeFault
from runtime.processes.channel import Channel, Frame, FrameKind
from runtime.processes.ports import PortChooser

_HALF = 16


async def serve(channel: Channel) -> Frame | None:
    """Answer the commands "listen" and "try". Gives the first frame that is no command; nothing listens then."""
    with ExitStack() as opened:
        while (frame := await channel.receive()) is not None and frame.kind is FrameKind.COMMAND:
            command = frame.unpack()
            work = _listen(command, opened) if command["op"] == "listen" else _try_all(command)
            channel.send_message(FrameKind.EVENT, {"event": "probed", **await work})
    return frame


async def _listen(command: Mapping[str, Any], stack: ExitStack) -> dict[str, Any]:
    opened, refused, ports = {}, {}, PortChooser(command["ports"])
    for address in command["addresses"]:
        try:
            family, where = _numeric(address, ports.choose())
            server = await asyncio.get_running_loop().create_server(
                lambda: _Answer(command["secret"], stack),
                sock=socket.create_server(where, family=family),
                backlog=socket.SOMAXCONN,
            )
        except (OSError, RuntimeFault) as error:
            refused[address] = _reason(error)
        else:
            stack.callback(server.close)
            opened[address] = where[1]
    return {"opened": opened, "refused": refused}


class _Answer(asyncio.Protocol):
    """One connection to us: the answer to the right question, else nothing."""

    def __init__(self, secret: bytes, stack: ExitStack) -> None:
        self._secret, self._stack = secret, stack
        self._heard = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._stack.callback(transport.abort)

    def data_received(self, data: bytes) -> None:
        self._heard += data
        if len(self._heard) >= _HALF:
            if self._heard == self._secret[:_HALF]:
                self._transport.write(self._secret[_HALF:])
            self._transport.close()


async def _try_all(command: Mapping[str, Any]) -> dict[str, Any]:
    """For each target, the first of the sources that reaches it; "" among them lets the kernel choose."""

    async def first(address: str) -> tuple[str, str]:
        sources = [own for own in command["sources"] if not own or (":" in own) == (":" in address)]
        met = await asyncio.gather(*(_try(source, address, command) for source in sources))
        return min(met, key=lambda trial: bool(trial[1]), default=("", "no address of that kind"))

    targets = command["targets"]
    return {"met": dict(zip(targets, await asyncio.gather(*map(first, targets)), strict=True))}


async def _try(source: str, address: str, command: Mapping[str, Any]) -> tuple[str, str]:
    """Our address in a connection to the first host, or else why there is none."""
    loop, secret = asyncio.get_running_loop(), command["secret"]
    try:
        family, where = _numeric(address, command["targets"][address])
        async with asyncio.timeout(command["patience"]):
            with socket.socket(family, socket.SOCK_STREAM) as sock:
                sock.setblocking(False)
                if source:
                    sock.bind(_numeric(source, 0)[1])
                await loop.sock_connect(sock, where)
                await loop.sock_sendall(sock, secret[:_HALF])
                if await loop.sock_recv(sock, _HALF) == secret[_HALF:]:
                    return sock.getsockname()[0], ""
                return "", "somebody else answers"
    except TimeoutError:
        return "", "no answer"
    except OSError as error:
        return "", _reason(error)


def _numeric(address: str, port: int) -> tuple[int, Any]:
    """What `socket` wants for an address that is written in figures. Raises `OSError`."""
    family, _, _, _, where = socket.getaddrinfo(
        address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    return family, where


def _reason(error: Exception) -> str:
    number = getattr(error, "errno", None) or 0
    return os.strerror(number).lower() if number > 0 else str(error.args[-1])
