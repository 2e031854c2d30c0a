"""Find out to where the workers of this host are connected, which tells whose clients they are."""

from __future__ import annotations

import ipaddress
import logging
import os
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress

from runtime.agent.inspection.inspected import InspectedWorker
from runtime.agent.inspection.outside_stacks import LOOK_TIMEOUT_S
from runtime.diagnosis.looks import ChildLook
from runtime.processes.disks import run_on_disk

logger = logging.getLogger(__name__)

_Address = tuple[str, int]

_OPEN_STATES = ("01", "02")
"""The kernel's codes for ESTABLISHED and SYN_SENT. A server that accepts nobody causes both."""


async def look_at_connections(
    workers: Sequence[InspectedWorker], children_by_pid: Mapping[int, Sequence[ChildLook]]
) -> dict[int, tuple[_Address, ...]]:
    """Return the other ends of the TCP connections of each worker and its children, by its pid.

    Return nothing if the job has no server, or if they cannot be listed in the time of a look.
    """
    if not workers or not any(role.is_server for role in workers[0].spec.job.roles.values()):
        return {}
    pids = {
        worker.pid: [worker.pid, *(child.pid for child in children_by_pid.get(worker.pid, ()))]
        for worker in workers
    }
    try:
        return await run_on_disk(list_connections, pids, timeout_s=LOOK_TIMEOUT_S)
    except OSError as error:
        logger.info("the connections of the workers could not be listed: %s", error)
        return {}


def list_connections(
    pids_by_worker: Mapping[int, Sequence[int]],
) -> dict[int, tuple[_Address, ...]]:
    """Return the other ends of the TCP connections of each worker's processes. This blocks."""
    ends_by_socket = {}
    for path in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(FileNotFoundError), open(path) as table:
            for row in table:
                _, _, other_end, state, _, _, _, _, _, inode, *_ = row.split()
                if state in _OPEN_STATES:
                    ends_by_socket[f"socket:[{inode}]"] = other_end

    connections = {}
    for worker_pid, pids in pids_by_worker.items():
        files = [file for pid in pids for file in _list_open_files(pid)]
        ends = {ends_by_socket[file] for file in files if file in ends_by_socket}
        connections[worker_pid] = tuple(sorted(map(_parse_address, ends)))
    return connections


def _list_open_files(pid: int) -> list[str]:
    files = []
    with suppress(OSError):  # The process may have ended.
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                files.append(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
    return files


def _parse_address(text: str) -> _Address:
    """Parse an address such as "0100007F:1F90", whose words are in the host's byte order."""
    digits, _, port = text.partition(":")
    words = [int(digits[start : start + 8], 16) for start in range(0, len(digits), 8)]
    address = ipaddress.ip_address(struct.pack(f"={len(words)}I", *words))
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        address = address.ipv4_mapped
    return str(address), int(port, 16)
