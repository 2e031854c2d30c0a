"""Passes each worker's step and metrics to its agent through a small memory-mapped file.

The worker overwrites the file, which lies beside its socket, and the agent reads it when it needs
to. So reporting progress sends no message, and what was reported outlives the worker.

The file begins with the *record*: the first and the last step, and the state of each metric. Then
each metric has a *ring* with its last points, from which the agent makes curves
(`metric_history.py`).

`report` itself notes the first NaN and stores each point. Sampling by the agent would miss values,
or pair them with the wrong step.
"""

from __future__ import annotations

import logging
import os
import struct
import threading
from collections.abc import Iterable, Mapping
from contextlib import suppress
from math import isfinite
from typing import Any, NamedTuple
from zlib import crc32

import msgpack
import msgspec

from runtime.plan.worker_spec import WorkerSpec
from runtime.status.checked_record import map_file, read_record, write_record

logger = logging.getLogger(__name__)

MAX_METRICS = 128
"""The most metrics of one worker. TRL's `AsyncGRPOTrainer` alone logs about 90."""
_MAX_METRIC_NAME_LENGTH = 48
_KEPT_NAME_ENDING = 12
_MAX_STEP = (1 << 64) - 2
_NO_STEP = _MAX_STEP + 1

_RECORD_BYTES = 32 * 1024

_RING_SLOT = struct.Struct("=QdI")
"""A point's step, its value and its checksum."""
_CHECKED_POINT = struct.Struct("=QQd")
"""What the checksum of a point covers: its number, its step and its value."""
_RING_LENGTH = 256
_RING_BYTES = _RING_LENGTH * _RING_SLOT.size
_FILE_BYTES = _RECORD_BYTES + MAX_METRICS * _RING_BYTES


class ReportedPoint(NamedTuple):
    """One value of a metric."""

    number: int
    """How many values of this metric the process has reported before."""
    step: int | None
    value: float


class NonFiniteValue(NamedTuple):
    """The first value of a metric that was NaN or infinite."""

    metric: str
    step: int | None
    value: float


class _Ring:
    """Where the points of one metric go."""

    __slots__ = ("has_room", "index", "name", "name_checksum")

    def __init__(self, name: str, index: int, has_room: bool) -> None:
        self.name = name
        self.name_checksum = crc32(name.encode())
        self.index = index
        self.has_room = has_room


class ProgressFile:
    """The file to which this worker writes its progress. Creating it may raise `OSError`."""

    def __init__(self, spec: WorkerSpec) -> None:
        self._path = _get_progress_file_path(spec)
        self._rings: dict[str, _Ring] = {}
        """The ring of each metric, by its shortened name."""
        self._adding_metric = threading.RLock()

        self._first_step: int | None = None
        self._is_full = False

        # These are the parts of the record. `_metrics` and `_counts` list the metrics in the same
        # order.
        self._metrics: dict[str, float] = {}
        self._counts: list[int] = []
        self._non_finite: dict[int, tuple[int, int | None, float]] = {}

        # Allocate disk space only for the record at the start of the file. A metric's ring buffer
        # gets its space when it is first used.
        self._mapped_file = map_file(self._path, _FILE_BYTES, allocated_size=_RECORD_BYTES)

    def write(self, step: int | None, metrics: Mapping[str, Any]) -> None:
        """Store the step, and update the given metrics. Skip values that are not single numbers."""
        if step is not None:
            step = min(step, _MAX_STEP)
        if self._first_step is None:
            self._first_step = step
        for name, value in metrics.items():
            # Skip a metric for which there is no room before reading its value, since reading a
            # tensor waits for its GPU.
            if self._is_full and _shorten_name(name) not in self._rings:
                continue
            try:
                number = float(value.item() if hasattr(value, "item") else value)
            except Exception:  # noqa: BLE001 - the value may be any object of the user's
                continue
            ring = self._rings.get(name) or self._add_metric(name, number)
            if ring is not None:
                self._add_point(ring, step, number)

        progress = {
            "first_step": self._first_step,
            "step": step,
            "metrics": dict(self._metrics),
            "counts": self._counts,
            "non_finite": list(self._non_finite.values()),
        }
        write_record(self._mapped_file, 0, msgpack.packb(progress))

    def _add_metric(self, name: str, value: float) -> _Ring | None:
        """Return the ring for a name that is not known yet, or None if there are too many."""
        stored_name = _shorten_name(name)
        with self._adding_metric:
            if stored_name not in self._rings:
                index = len(self._counts)
                if index >= MAX_METRICS:
                    self._is_full = True
                    logger.warning(
                        f"the metric {name!r} and any further ones are dropped from `status` and "
                        f"the dashboard, which show a worker's first {MAX_METRICS}"
                    )
                    return None
                self._counts.append(0)
                self._metrics[stored_name] = value
                self._rings[stored_name] = _Ring(stored_name, index, self._allocate_ring(index))
            return self._rings[stored_name]

    def _allocate_ring(self, index: int) -> bool:
        """Allocate the space of a ring, and return whether the disk had room for it."""
        try:
            with open(self._path, "r+b") as file:
                os.posix_fallocate(file.fileno(), _locate_slot(index, 0), _RING_BYTES)
        except OSError:
            return False
        return True

    def _add_point(self, ring: _Ring, step: int | None, value: float) -> None:
        index = ring.index
        # Note a value that is not finite only if it differs from the last one. A metric that has
        # been infinite from its start, such as a best loss, has not diverged. NaN differs even from
        # itself, so it is noted at once.
        if not isfinite(value) and value != self._metrics[ring.name]:
            self._non_finite.setdefault(index, (index, step, value))
        self._metrics[ring.name] = value
        if ring.has_room:
            number = self._counts[index]
            stored_step = _NO_STEP if step is None else step
            checksum = _compute_point_checksum(ring.name_checksum, number, stored_step, value)
            offset = _locate_slot(index, number)
            _RING_SLOT.pack_into(self._mapped_file, offset, stored_step, value, checksum)
            self._counts[index] = number + 1


class ProgressReader:
    """Reads what a local worker has reported since the last reading."""

    def __init__(self, spec: WorkerSpec) -> None:
        self._path = _get_progress_file_path(spec)
        self._read_counts: dict[str, int] = {}
        self._non_finite_metrics: set[str] = set()
        self.first_step: int | None = None
        self.step: int | None = None
        """The worker's step at the last reading."""

    def read_news(self) -> tuple[dict[str, list[ReportedPoint]], list[NonFiniteValue]]:
        """Return the new points of each metric, and the metrics that have become NaN or infinite.

        Of a metric that has been reported very often meanwhile, only the last points are left.
        """
        points: dict[str, list[ReportedPoint]] = {}
        non_finite = []
        with suppress(OSError, struct.error), open(self._path, "rb", buffering=0) as file:
            record = _load_record(file.fileno())
            if not record:
                return points, []
            self.first_step = record["first_step"]
            self.step = record["step"]
            names = list(record["metrics"])

            # Allow for lists of different lengths. Another thread of the worker may have been
            # adding a metric while the record was written.
            for index, step, value in record["non_finite"]:
                if index < len(names) and names[index] not in self._non_finite_metrics:
                    self._non_finite_metrics.add(names[index])
                    non_finite.append(NonFiniteValue(names[index], step, value))
            for index, (name, count) in enumerate(zip(names, record["counts"], strict=False)):
                numbers = range(self._read_counts.get(name, 0), count)[-_RING_LENGTH:]
                if numbers:
                    self._read_counts[name] = count
                    points[name] = _read_points(file.fileno(), name, index, numbers)
        return points, non_finite


def read_progress(spec: WorkerSpec) -> dict[str, Any]:
    """Return the "step" and "metrics" of a local worker, or `{}` if it has not reported any."""
    with suppress(OSError), open(_get_progress_file_path(spec), "rb", buffering=0) as file:
        record = _load_record(file.fileno())
        if record:
            return {"step": record["step"], "metrics": record["metrics"]}
    return {}


def read_steps(specs: Iterable[WorkerSpec]) -> dict[str, int]:
    """Return the last step of each worker that has reported one, by the worker's name."""
    steps = {spec.info.name: read_progress(spec).get("step") for spec in specs}
    return {name: step for name, step in steps.items() if step is not None}


def _load_record(fd: int) -> dict[str, Any]:
    """Return the record of an open progress file, or `{}` if no whole one can be read."""
    record = read_record(fd, 0, _RECORD_BYTES)
    return {} if record is None else dict(msgspec.msgpack.decode(record))


def _read_points(fd: int, name: str, index: int, numbers: range) -> list[ReportedPoint]:
    """Return those of a metric's points that the worker has not overwritten yet."""
    ring = os.pread(fd, _RING_BYTES, _locate_slot(index, 0))
    name_checksum = crc32(name.encode())
    points = []
    for number in numbers:
        step, value, checksum = _RING_SLOT.unpack_from(ring, _locate_slot_in_ring(number))
        if checksum == _compute_point_checksum(name_checksum, number, step, value):
            points.append(ReportedPoint(number, None if step == _NO_STEP else step, value))
    return points


def _compute_point_checksum(name_checksum: int, number: int, step: int, value: float) -> int:
    """Return a checksum that reveals a torn point, a newer one, and one of another metric."""
    return crc32(_CHECKED_POINT.pack(number, step, value), name_checksum)


def _locate_slot(index: int, number: int) -> int:
    return _RECORD_BYTES + index * _RING_BYTES + _locate_slot_in_ring(number)


def _locate_slot_in_ring(number: int) -> int:
    return number % _RING_LENGTH * _RING_SLOT.size


def _shorten_name(name: str) -> str:
    """Return the name under which a metric is stored. A long one loses its middle."""
    encoded = name.encode(errors="replace")
    name = encoded.decode()
    if len(name) <= _MAX_METRIC_NAME_LENGTH:
        return name
    # The checksum keeps apart the names that differ only in the part that is cut out.
    ending = f"~{crc32(encoded):08x}~{name[-_KEPT_NAME_ENDING:]}"
    return name[: _MAX_METRIC_NAME_LENGTH - len(ending)] + ending


def _get_progress_file_path(spec: WorkerSpec) -> str:
    return spec.address.removeprefix("ipc://") + ".step"
