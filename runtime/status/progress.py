"""Passes each worker's step and metrics to its agent through a small memory-mapped file.

The worker overwrites the file, which lies beside its socket, and the agent reads it when it needs
to. So reporting progress sends no message.
"""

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

_RECORD_HEADER = struct.Struct("II")
"""The record's length and checksum. The checksum reveals a read that overlapped a write."""
_PROGRESS_FILE_BYTES = 16 * 1024
_MAX_METRICS = 64
_MAX_METRIC_NAME_LENGTH = 48
_MAX_STEP = (1 << 64) - 2
_READ_ATTEMPTS = 3


class ProgressFile:
    """The file to which this worker writes its progress. Creating it may raise `OSError`."""

    def __init__(self, spec: WorkerSpec) -> None:
        self._metrics: dict[str, float] = {}
        # Do not truncate the file: another thread or a forked process may have it mapped.
        with open(_get_progress_file_path(spec), "a+b") as file:
            # Allocate the space now. Otherwise a full disk would cause a SIGBUS later.
            os.posix_fallocate(file.fileno(), 0, _PROGRESS_FILE_BYTES)
            self._mapped_file = mmap.mmap(file.fileno(), _PROGRESS_FILE_BYTES)

    def write(self, step: int | None, metrics: Mapping[str, Any]) -> None:
        """Store the step, and update the given metrics. Skip values that are not single numbers."""
        for full_name, value in metrics.items():
            name = full_name[:_MAX_METRIC_NAME_LENGTH]
            if name in self._metrics or len(self._metrics) < _MAX_METRICS:
                with suppress(Exception):
                    number = value.item() if hasattr(value, "item") else value
                    self._metrics[name] = float(number)
        if step is not None:
            step = min(step, _MAX_STEP)
        progress = {"step": step, "metrics": dict(self._metrics)}
        record = msgpack.packb(progress, unicode_errors="replace")
        header = _RECORD_HEADER.pack(len(record), crc32(record))
        self._mapped_file[: _RECORD_HEADER.size + len(record)] = header + record


def read_progress(spec: WorkerSpec) -> dict[str, Any]:
    """Return the "step" and "metrics" of a local worker, or `{}` if it has not reported any."""
    with (
        suppress(OSError, struct.error),
        open(_get_progress_file_path(spec), "rb", buffering=0) as file,
    ):
        for _ in range(_READ_ATTEMPTS):
            page = os.pread(file.fileno(), _PROGRESS_FILE_BYTES, 0)
            size, checksum = _RECORD_HEADER.unpack_from(page)
            record = page[_RECORD_HEADER.size : _RECORD_HEADER.size + size]
            if size and crc32(record) == checksum:
                return dict(msgpack.unpackb(record))
    return {}


def read_steps(specs: Iterable[WorkerSpec]) -> dict[str, int]:
    """Return the last step of each worker that has reported one, by the worker's name."""
    steps = {spec.info.name: read_progress(spec).get("step") for spec in specs}
    return {name: step for name, step in steps.items() if step is not None}


def _get_progress_file_path(spec: WorkerSpec) -> str:
    return spec.address.removeprefix("ipc://") + ".step"
