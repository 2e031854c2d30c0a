"""This is the program of the job that `bench.group` launches for its broadcasts.

`python -m bench.group_job [WAY]` sends the weights, and each `Learner` receives them. A WAY means
that the learners are on another host: `held` sends the bytes there once, as any job does, and
`direct` sends them to each learner.

On one host, the copied bytes are the growth of the shared memory while all learners keep their
weights, plus the arrays outside it, which came by a socket. For another host, they are the bytes
that leave by TCP.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy

from bench import timing
from bench.raw_bulk import WARM
from bench.timing import COPIES, MIB
from runtime import Node, RoleGroup, rpc
from runtime.calls import broadcast, context

_PIECES = 16
_PIECE = 4 * MIB
_SIZE = _PIECES * _PIECE


class Learner:
    """A worker that receives weights and keeps them."""

    def __init__(self) -> None:
        self._weights: dict[str, Any] = {}

    @rpc
    async def load_weights(self, weights: dict[str, Any], version: int | None = None) -> None:
        self._weights = weights

    @rpc
    async def loaded(self) -> tuple[int, int]:
        """Return a checksum of the weights, and how many of their bytes are not shared."""
        shared = find_shared_ranges()
        addresses = [array.ctypes.data for array in self._weights.values()]
        private = 0
        for address in addresses:
            if not any(address in mapping for mapping in shared):
                private += _PIECE
        checksum = sum(int(array[-1]) for array in self._weights.values())
        return checksum, private


async def main(way: str) -> dict[str, float]:
    """Count the copies that one broadcast makes, then time further broadcasts."""
    if way == "direct":
        broadcast.MIN_RELAYED_BYTES = sys.maxsize
    async with Node.from_env():
        group = RoleGroup("server")
        await group.wait_ready_async(30)
        weights = {str(n): numpy.full(_PIECE, n, dtype=numpy.uint8) for n in range(_PIECES)}
        count_bytes = count_tcp_bytes if way else count_shared_bytes
        before = count_bytes()
        await group.broadcast(weights)
        written = count_bytes() - before
        loaded = await group.call("loaded")
        assert {total for total, _ in loaded} == {sum(range(_PIECES))}
        if not way:
            written += sum(private for _, private in loaded)
        seconds = []
        for _ in range(timing.scale_count(10, 2)):
            began = time.perf_counter()
            await group.broadcast(weights)
            seconds.append(time.perf_counter() - began)
        return {WARM: timing.compute_gb_per_s(_SIZE, seconds), COPIES: written / _SIZE}


def count_tcp_bytes() -> int:
    """Count the bytes that this process has sent by TCP."""
    transport: Any = context.get_current().endpoint._transport
    return int(transport._zmq.statistics().bytes_out)


def find_shared_ranges() -> list[range]:
    """Return the address ranges at which this process maps memfd files."""
    ranges = []
    for line in Path("/proc/self/maps").read_text().splitlines():
        if " /memfd:" in line:
            start, end = line.split(maxsplit=1)[0].split("-")
            ranges.append(range(int(start, 16), int(end, 16)))
    return ranges


def count_shared_bytes() -> int:
    """Count the allocated bytes of the memfd files that this process has open."""
    files = {}
    for entry in os.scandir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the directory's own
            if os.readlink(entry.path).startswith("/memfd:"):
                status = os.stat(entry.path)
                files[status.st_ino] = status.st_blocks * 512
    return sum(files.values())


if __name__ == "__main__":
    timing.write_figures(asyncio.run(main("".join(sys.argv[1:]))))
