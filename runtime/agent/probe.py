"""Take the agent's part in finding the addresses at which the hosts reach each other.

The first host listens on all its addresses, and the others connect to them. The launcher directs
this (`launcher/connections/addresses.py`) and gives all of them a secret. Its first half is the
challenge, and its second half the response. So a stranger gets no byte, and neither an echo server
nor another machine with the same address is mistaken for the first host.
"""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import ExitStack
from typing import Any

from runtime.agent.messages import ConnectCommand, ListenCommand, ProbedEvent
from runtime.errors import RuntimeFault
from runtime.processes.channel import Channel, Frame, FrameKind
from runtime.processes.ports import PortChooser

_CHALLENGE_BYTES = 16


async def serve(channel: Channel) -> Frame | None:
    """Carry out the launcher's commands that test which addresses connect the hosts. At the first
    other frame, stop listening and return that frame.
    """
    with ExitStack() as open_sockets:
        while True:
            frame = await channel.receive()
            if frame is None or frame.kind is not FrameKind.COMMAND:
                return frame
            command = frame.decode(ListenCommand | ConnectCommand)
            if isinstance(command, ListenCommand):
                result = await _listen_on_addresses(command, open_sockets)
            else:
                result = await _connect_to_all_targets(command)
            channel.send_message(FrameKind.EVENT, result)


async def _listen_on_addresses(command: ListenCommand, open_sockets: ExitStack) -> ProbedEvent:
    """Listen on each of the command's addresses until `open_sockets` is closed."""
    result = ProbedEvent()
    ports = PortChooser(command.ports)
    for address in command.addresses:
        try:
            family, socket_address = _parse_address(address, ports.choose())
            server = await asyncio.get_running_loop().create_server(
                lambda: _ChallengeResponder(command.secret, open_sockets),
                sock=socket.create_server(socket_address, family=family),
                backlog=socket.SOMAXCONN,
            )
        except (OSError, RuntimeFault) as error:
            result.refused[address] = _describe_error(error)
        else:
            open_sockets.callback(server.close)
            result.opened[address] = socket_address[1]
    return result


class _ChallengeResponder(asyncio.Protocol):
    """Serves one incoming test connection. It sends the second half of the shared secret if the
    client has sent the first half, and else nothing.
    """

    def __init__(self, secret: bytes, open_sockets: ExitStack) -> None:
        self._secret = secret
        self._open_sockets = open_sockets
        self._received = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._open_sockets.callback(transport.abort)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if len(self._received) < _CHALLENGE_BYTES:
            return
        if self._received == self._secret[:_CHALLENGE_BYTES]:
            self._transport.write(self._secret[_CHALLENGE_BYTES:])
        self._transport.close()


async def _connect_to_all_targets(command: ConnectCommand) -> ProbedEvent:
    """Try to connect to all addresses of the first host at the same time."""
    searches = [_find_working_source_address(target, command) for target in command.targets]
    attempts = await asyncio.gather(*searches)
    return ProbedEvent(attempts=dict(zip(command.targets, attempts, strict=True)))


async def _find_working_source_address(target: str, command: ConnectCommand) -> tuple[str, str]:
    """Try to reach `target` from each of this host's addresses. Return the first address that works
    and "", or else "" and the reason of the first failure.
    """
    is_ipv6 = ":" in target
    sources = [source for source in command.sources if not source or (":" in source) == is_ipv6]
    if not sources:
        return "", "no address of that kind"
    attempts = await asyncio.gather(
        *(_try_connection(source, target, command) for source in sources)
    )
    for own_address, error in attempts:
        if not error:
            return own_address, ""
    return attempts[0]


async def _try_connection(source: str, target: str, command: ConnectCommand) -> tuple[str, str]:
    """Connect to the first host. Return our own address and "", or else "" and the reason."""
    loop = asyncio.get_running_loop()
    challenge = command.secret[:_CHALLENGE_BYTES]
    response = command.secret[_CHALLENGE_BYTES:]
    try:
        family, socket_address = _parse_address(target, command.targets[target])
        async with asyncio.timeout(command.timeout_s):
            with socket.socket(family, socket.SOCK_STREAM) as connection:
                connection.setblocking(False)
                if source:
                    _, source_address = _parse_address(source, 0)
                    connection.bind(source_address)
                await loop.sock_connect(connection, socket_address)
                await loop.sock_sendall(connection, challenge)
                if await loop.sock_recv(connection, len(response)) == response:
                    return connection.getsockname()[0], ""
                return "", "somebody else answers"
    except TimeoutError:
        return "", "no answer"
    except OSError as error:
        return "", _describe_error(error)


def _parse_address(address: str, port: int) -> tuple[int, Any]:
    """Return the family and socket address for a numeric IP address, or raise `OSError`."""
    family, _, _, _, socket_address = socket.getaddrinfo(
        address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
    )[0]
    return family, socket_address


def _describe_error(error: Exception) -> str:
    number = getattr(error, "errno", None) or 0
    if number > 0:
        return os.strerror(number).lower()
    return str(error.args[-1])
