"""Parses and formats the addresses of peers.

An address is "ipc:///run/dir/peer.sock", "tcp://host:port?key=..." or "mem://name". A process that
can be reached in several ways has several addresses, with a space between them.
"""

from __future__ import annotations

import os.path
import re
from collections.abc import Iterable
from typing import NamedTuple

from runtime.errors import ConfigError

IPC_PATH_BYTES = 107
"""The longest path of a unix socket. The kernel has 108 bytes, and one ends the path."""

_KEY_PARAMETER_PATTERN = re.compile("key=[0-9a-f]{64}")
# Split only at a space that precedes a scheme, since a path may contain spaces too.
_ADDRESS_SEPARATOR = re.compile(r" +(?=[a-z]+://)")


class Address(NamedTuple):
    """One place at which a process listens."""

    scheme: str
    """One of "ipc", "tcp" and "mem"."""
    target: str
    """A path (ipc), a host (tcp) or a name (mem)."""
    port: int = 0
    """The TCP port. 0 stands for any free port."""
    key: bytes = b""
    """The listener's public CURVE key of 32 bytes. It is empty if the link is not encrypted."""

    @property
    def endpoint(self) -> str:
        """Return the address without its key, as ZeroMQ and error messages write it."""
        if self.scheme != "tcp":
            return f"{self.scheme}://{self.target}"
        if ":" in self.target:
            return f"tcp://[{self.target}]:{self.port}"
        return f"tcp://{self.target}:{self.port}"

    def __str__(self) -> str:
        if self.key:
            return f"{self.endpoint}?key={self.key.hex()}"
        return self.endpoint


def parse(text: str) -> Address:
    """Parse one address. Raises `ConfigError`, which says what is wrong and what to write."""
    scheme, separator, rest = text.partition("://")
    if not separator or scheme not in _PARSERS_BY_SCHEME:
        allowed = "ipc:///path, tcp://host:port or mem://name"
        raise ConfigError(f"not an address: {text!r}; choose from {allowed}")
    return _PARSERS_BY_SCHEME[scheme](text, rest)


def parse_all(text: str) -> tuple[Address, ...]:
    """Parse the addresses of a process, of which there is at least one. Raises `ConfigError`."""
    return tuple(map(parse, _ADDRESS_SEPARATOR.split(text.strip())))


def format_all(addresses: Iterable[Address]) -> str:
    """Return the addresses of a process as the text that `parse_all` reads."""
    return " ".join(map(str, addresses))


def choose_nearest(addresses: Iterable[Address], folder: str | None) -> Address:
    """Choose which of a peer's addresses to dial.

    `folder` is the directory of this process's own ipc socket.
    """
    candidates = list(addresses)
    # Prefer an ipc address in our own folder. Job folders have random names, so a peer that has the
    # same folder is on this host.
    for address in candidates:
        if address.scheme == "ipc" and os.path.dirname(address.target) == folder:
            return address
    for address in candidates:
        if address.scheme == "tcp":
            return address
    return candidates[0]


def derive_unix_path(address: Address) -> str | None:
    """Return the path at which the process at an ipc address listens for the unix transport.

    Return None for other schemes, and if the path would be too long.
    """
    path = address.target + ".u"
    if address.scheme != "ipc" or _count_path_bytes(path) > IPC_PATH_BYTES:
        return None
    return path


def _count_path_bytes(path: str) -> int:
    return len(path.encode("utf-8", "surrogateescape"))


def _parse_ipc_address(text: str, path: str) -> Address:
    """Parse `path`, which follows "ipc://" in the address `text`."""
    if not path.startswith("/") or path.endswith("/") or "\0" in path:
        raise ConfigError(f"not an address: {text!r}; ipc needs the absolute path of a file")
    size = _count_path_bytes(path)
    if size > IPC_PATH_BYTES:
        raise ConfigError(
            f"the path in {text!r} has {size} bytes, a unix socket's at most {IPC_PATH_BYTES}: "
            "use a shorter runtime directory (RUNTIME_TMPDIR)"
        )
    return Address("ipc", path)


def _parse_tcp_address(text: str, rest: str) -> Address:
    """Parse the host, the port and the key, which follow "tcp://" in the address `text`."""
    host_and_port, question_mark, key_parameter = rest.partition("?")
    host, colon, port = host_and_port.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ConfigError(f"not an address: {text!r}; write an IPv6 host in brackets")
    if not colon or not host or not port.isascii() or not port.isdigit():
        raise ConfigError(f"not an address: {text!r}; tcp needs host:port")
    if int(port) > 65535:
        raise ConfigError(f"not an address: {text!r}; a port is 0 (any) to 65535")
    if question_mark and not _KEY_PARAMETER_PATTERN.fullmatch(key_parameter):
        raise ConfigError(f"not an address: {text!r}; after a port comes ?key= with 64 hex digits")
    key = bytes.fromhex(key_parameter.removeprefix("key="))
    return Address("tcp", host, int(port), key)


def _parse_mem_address(text: str, name: str) -> Address:
    if not name:
        raise ConfigError(f"not an address: {text!r}; mem needs a name")
    return Address("mem", name)


_PARSERS_BY_SCHEME = {
    "ipc": _parse_ipc_address,
    "tcp": _parse_tcp_address,
    "mem": _parse_mem_address,
}
