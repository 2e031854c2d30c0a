"""Read this host's names, network interfaces and number of GPUs."""

from __future__ import annotations

import array
import fcntl
import os
import re
import socket
import struct

from runtime.base import gpu
from runtime.plan.devices import MASK_VARIABLE, parse_mask

_SIOCGIFCONF = 0x8912
_IFREQ = "16sH2x4s16x"
_LOOPBACK_NET, _SCOPE_HOST, _SCOPE_LINK = 127, "10", "20"


def count_gpus() -> int:
    """Count the GPUs that CUDA would show to this process, without asking CUDA."""
    installed = gpu.count_installed()
    return (
        len(parse_mask(os.environ[MASK_VARIABLE], installed))
        if MASK_VARIABLE in os.environ
        else installed
    )


def list_own_names(named: str = "") -> tuple[str, ...]:
    """This machine's host name and the addresses of its interfaces.

    Its name with a domain is asked for (which may take a resolver's while) only where `named`, the text
    that names hosts, can mean it.
    """
    name = socket.gethostname()
    short = re.escape(name.partition(".")[0])
    meant = re.search(rf"(?i)(?<![\w.-]){short}\.", named)
    return (
        name,
        *((socket.getfqdn(),) if meant else ()),
        *(address for _, address in list_interfaces()),
    )


def find_source_address(address: str) -> str:
    """This machine's address on the route to that one. Raises `OSError`."""
    with socket.socket(
        socket.AF_INET6 if ":" in address else socket.AF_INET, socket.SOCK_DGRAM
    ) as way:
        way.connect((address, 9))  # sends nothing: it only picks a route
        return str(way.getsockname()[0])


def list_interfaces() -> list[tuple[str, str]]:
    """(interface, address) of each that another host might reach: no loopback, link-local ones with scope."""
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asked:
        records = array.array("B", bytes(struct.calcsize(_IFREQ) * 1024))
        where, length = records.buffer_info()
        filled = fcntl.ioctl(asked, _SIOCGIFCONF, struct.pack("iP", length, where))
        (used,) = struct.unpack_from("i", filled)
        for name, family, address in struct.iter_unpack(_IFREQ, records[:used].tobytes()):
            if family == socket.AF_INET and address[0] != _LOOPBACK_NET:
                found.append((name.rstrip(b"\0").decode(), socket.inet_ntop(family, address)))
    try:
        with open("/proc/net/if_inet6") as file:
            lines = file.read().splitlines()
    except OSError:  # a kernel without IPv6
        lines = []
    for line in lines:
        text, _, _, scope, _, name = line.split()
        address6 = socket.inet_ntop(socket.AF_INET6, bytes.fromhex(text))
        if scope != _SCOPE_HOST:
            found.append((name, f"{address6}%{name}" if scope == _SCOPE_LINK else address6))
    return found
