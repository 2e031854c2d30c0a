"""How far workers are: a page beside the socket of each, which it writes and its agent reads. No messages."""

from __future__ import annotations

import mmap
import os
import struct
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any
from zlib import crc32

import msgpack

from runtime.plan.worker_spec import WorkerSpec

_HEAD = struct.Struct("II")
"""Length and checksum of the record: a reader may come while it is written."""
_MOST_METRICS, _LONGEST_NAME, _BYTES = 64, 48, 16 * 1024
_HIGHEST_STEP = (1 << 64) - 2


class ProgressFile:
    """Of this process. Raises `OSError` where it cannot be made."""

    def __init__(self, spec: WorkerSpec) -> None:
        self._metrics: dict[str, float] = {}
        with open(_path(spec), "a+b") as file:  # not emptied: a thread or a fork may have it mapped
            os.posix_fallocate(file.fileno(), 0, _BYTES)  # else a full disk would be a SIGBUS later
            self._page = mmap.mmap(file.fileno(), _BYTES)

    def write(self, step: int | None, metrics: Mapping[str, Any]) -> None:
        """Metrics of earlier reports stay. What is no single number is left out."""
        for full_name, value in metrics.items():
            name = full_name[:_LONGEST_NAME]
            if name in self._metrics or len(self._metrics) < _MOST_METRICS:
                with suppress(Exception):
                    self._metrics[name] = float(value.item() if hasattr(value, "item") else value)
        latest = {"step": step and min(step, _HIGHEST_STEP), "metrics": dict(self._metrics)}
        record = msgpack.packb(latest, unicode_errors="replace")
        self._page[: _HEAD.size + len(record)] = _HEAD.pack(len(record), crc32(record)) + record


def read_progress(spec: WorkerSpec) -> dict[str, Any]:
    """`step` and `metrics` of a worker of this host; nothing if it has not reported."""
    with suppress(OSError, struct.error), open(_path(spec), "rb", buffering=0) as file:
        for _ in range(3):
            page = os.pread(file.fileno(), _BYTES, 0)
            size, checksum = _HEAD.unpack_from(page)
            if size and crc32(record := page[_HEAD.size :][:size]) == checksum:
                return dict(msgpack.unpackb(record))
    return {}


def read_steps(specs: Iterable[WorkerSpec]) -> dict[str, int]:
    """The steps of those workers, by name, as heartbeats carry them."""
    steps = {spec.info.name: read_progress(spec).get("step") for spec in specs}
    return {name: step for name, step in steps.items() if step is not None}


def _path(spec: WorkerSpec) -> str:
    return spec.address.removeprefix("ipc://") + ".step"
