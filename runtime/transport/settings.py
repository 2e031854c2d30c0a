"""How the links of a process behave, and where it is reached."""

from __future__ import annotations

from dataclasses import dataclass

from runtime.transport.address import Address
from runtime.transport.security import Security
from runtime.wire import frames


@dataclass(frozen=True, slots=True)
class SocketSettings:
    """Times in seconds, sizes in bytes."""

    connect_s: float = 5.0
    """How long a dial waits for a peer that does not listen yet."""
    linger_s: float = 1.0
    """How long a link that is closed goes on flushing."""
    high_water: int = 8 * 1024 * 1024
    """So much of a link's large buffers may lie in ZeroMQ; what follows waits here until it is less."""
    batch_bytes: int = 64 * 1024
    """So much is sent at once, without waiting for the end of the loop pass."""
    apart_bytes: int = 64 * 1024
    """Buffers of at least that size are sent and received without a copy."""
    split_bytes: int = 1024 * 1024
    """Buffers of at least that size travel in pieces, between which other records go."""
    piece_bytes: int = 1024 * 1024
    """Size of those pieces."""
    turn_s: float = 0.002
    """How long one socket is busy before other callbacks (and sockets) have their turn."""
    pipe_messages: int = 4
    """Messages that ZeroMQ holds per link until they are written. Few, since the socket tells at once when there is
    room for more, and memory that is used again is warm."""
    unread_messages: int = 16
    """Messages that ZeroMQ holds per link until we take them."""
    limits: frames.FrameLimits = frames.LIMITS
    security: Security | None = None
    """Keys for tcp://, which nothing goes over unencrypted; None: this process has no tcp:// links."""
    accept_from: tuple[str, ...] = ()
    """IP addresses that tcp:// connections are taken from, others are closed unread; empty: from everywhere."""
    ports: tuple[int, int] | None = None
    """Lowest and highest port that stand for tcp port 0; None: any that the kernel has."""
    insecure: bool = False
    """Allow tcp:// without keys. For measurements."""


def plan_listening(
    ipc: str,
    host: str,
    keys: tuple[bytes, bytes, frozenset[bytes]] | None,
    accept_from: tuple[str, ...],
    ports: tuple[int, int] | None,
) -> tuple[str, SocketSettings | None]:
    """Where a process of a job is to listen, and its settings: at `ipc`, and by TCP at the IP address `host` where there
    is one. `keys`: a `Security`, as plain data."""
    if not host:
        return ipc, None
    security = Security(*keys) if keys else None
    settings = SocketSettings(security=security, accept_from=accept_from, ports=ports)
    return f"{ipc} {Address('tcp', host)}", settings
