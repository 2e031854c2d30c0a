"""Choosing a free TCP port for somebody else to listen on."""

from __future__ import annotations

import random
import socket
from collections.abc import Iterable
from contextlib import suppress
from itertools import product

from runtime.errors import ConfigError, ResourceInsufficientError

_LOWEST = 15_000
_HIGHEST = 32_768


class PortChooser:
    """Gives ports that are free at this moment, each once.

    Without a range (lowest, highest) they lie below those that the kernel itself hands out to
    outgoing connections, so that none of these takes a port before its worker listens there.
    """

    def __init__(self, port_range: tuple[int, int] | None = None) -> None:
        self._range = port_range or (_LOWEST, _below_ephemeral() - 1)
        self._given: set[int] = set()

    def choose(self) -> int:
        """A free port. Raises `ResourceInsufficientError` naming the range when there is none."""
        low, high = self._range
        ports = list(range(low, high + 1))
        start = random.randrange(len(ports))
        # With `SO_REUSEADDR` a reserved port looks free, and without it one that was closed a moment ago does not.
        for reuse, port in product((False, True), ports[start:] + ports[:start]):
            if port not in self._given and is_free(port, reuse=reuse):
                self._given.add(port)
                return port
        if self._given:
            self._given.clear()  # those of earlier attempts may be free again
            return self.choose()
        raise ResourceInsufficientError(f"no free TCP port in {low}:{high} on this host")


class Reservations:
    """Ports that stay bound, so that the kernel and other agents give them to nobody else. The oldest of 256 is let go."""

    def __init__(self) -> None:
        self._held: dict[int, socket.socket] = {}

    async def reserve(self, low: int, high: int) -> int:
        """`high` is excluded; port 0 is any."""
        held = socket.socket()
        for port in range(low, high):
            with suppress(OSError):
                held.bind(("", port))
                # Only now: the port was free, and from here on a server with this option can listen beside us.
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                self._held[chosen := int(held.getsockname()[1])] = held
                await self.release(next(iter(self._held)) if len(self._held) > 256 else 0)
                return chosen
        held.close()
        raise ResourceInsufficientError(
            f"no free TCP port from {low} to {high - 1}; a used one is free again after a minute"
        )

    async def release(self, port: int) -> None:
        if port in self._held:
            self._held.pop(port).close()


def refuse_taken(ports: Iterable[str]) -> None:
    """Raises `ConfigError` if a port that the user chose for a rank 0 of this host is in use."""
    for port in ports:
        if port.isdecimal() and int(port) < 65536 and not is_free(int(port)):
            raise ConfigError(
                f"port {port} is in use; leave --master-port (MASTER_PORT) out, and a free one is chosen"
            )


def _below_ephemeral() -> int:
    try:
        with open("/proc/sys/net/ipv4/ip_local_port_range") as file:
            low = int(file.read().split()[0])
    except (OSError, ValueError, IndexError):
        low = _HIGHEST
    return low if low > _LOWEST + 1000 else _HIGHEST


def is_free(port: int, *, reuse: bool = True) -> bool:
    """Whether nobody on this host listens there."""
    for family, host in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::")):
        try:
            with socket.socket(family, socket.SOCK_STREAM) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, reuse)
                probe.bind((host, port))
        except OSError as error:
            if family == socket.AF_INET6 and error.errno in (97, 99):  # no IPv6 on this host
                continue
            return False
    return True
