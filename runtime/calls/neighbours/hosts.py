"""Decide which values are worth sharing, and which processes can share them."""

from __future__ import annotations

import functools
import os.path
from typing import NamedTuple

from runtime.calls.discovery.directory import PeerAddress
from runtime.transport.address import parse_all
from runtime.transport.base import Link

MIN_SHARED_VALUE_BYTES = 1024**2
"""A smaller value is sent to each of its readers, which spares them a request to a neighbour."""

KEEP_S = 5.0
"""How long a keeper keeps the value of a future, and how long it expects more calls."""


class FutureKeeper(NamedTuple):
    """A process to which an owner has sent the value of a future, and the link that this took."""

    address: PeerAddress
    link: Link


@functools.lru_cache(maxsize=16_384)
def find_host(address: str) -> str:
    """Return a key that the process at `address` has in common with its neighbours, or "".

    It is the folder of the process's socket, by which the transport also recognizes its own host.
    A host's name would not do: two containers may have the same one.
    """
    for place in parse_all(address):
        if place.scheme == "ipc":
            return os.path.dirname(place.target)
    return ""
