"""Passes each worker's step and metrics to its agent through a small memory-mapped file.

The worker overwrites the file, which lies beside its socket, and the agent reads it when it needs
to. So reporting progress sends no message, and what was reported outlives the worker.

The file begins with the *record*: the first and the last step, and the state of each metric. Then
each metric has a *ring* with its last points, from which the agent makes curves
(`metric_history.py`).

A fast loop overwrites its ring before the agent reads it. So each metric has three more rings, each
with the *landmarks* of the one before: the ends and the extremes of its blocks of points. Together
they reach back millions of reports, and the worker never waits for the agent.

`report` itself notes the first NaN and stores each point. Sampling by the agent would miss values,
or pair them with the wrong step.
"""

from __future__ import annotations

import logging
import mmap
import os
import struct
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import groupby
from math import isfinite
from operator import itemgetter
from typing import Any, NamedTuple
from zlib import crc32

import msgpack
import msgspec

from runtime.plan.worker_spec import WorkerSpec
from runtime.processes.jobdir import locate_worker_file
from runtime.status.checked_record import map_file, read_record, write_record
from runtime.status.extremes import find_extremes

logger = logging.getLogger(__name__)

MAX_METRICS = 128
"""The most metrics of one worker. TRL's `AsyncGRPOTrainer` alone logs about 90."""
_MAX_METRIC_NAME_LENGTH = 48
_KEPT_NAME_ENDING = 12
_MAX_STEP = (1 << 64) - 2
_NO_STEP = _MAX_STEP + 1

_RECORD_BYTES = 32 * 1024

_POINT = struct.Struct("=QQdI")
"""The fields of a `ReportedPoint`."""
_RING_SLOT = struct.Struct(f"={_POINT.size}sI")
"""A point and its checksum."""
_RING_LENGTH = 256
_RING_BYTES = _RING_LENGTH * _RING_SLOT.size
_RINGS_PER_METRIC = 4
_METRIC_BYTES = _RINGS_PER_METRIC * _RING_BYTES
_BLOCK_LENGTH = _RING_LENGTH // 2
"""A block's landmarks go into the next ring well before the block is overwritten."""
_FILE_BYTES = _RECORD_BYTES + MAX_METRICS * _METRIC_BYTES
_MAX_EPOCH = (1 << 32) - 1

_RawPoint = tuple[int, int, float, int]
"""A `ReportedPoint` as it is stored, with `_NO_STEP` for None. A plain tuple is faster to make."""


class ReportedPoint(NamedTuple):
    """One value of a metric."""

    number: int
    """How many values of this metric the process has reported before."""
    step: int | None
    value: float
    epoch: int = 0
    """How often the process has begun its steps anew since the metric's first value."""


class NonFiniteValue(NamedTuple):
    """The first value of a metric that was NaN or infinite."""

    metric: str
    step: int | None
    value: float


class _Ring:
    """One ring of a metric. It passes the landmarks of its points on to the `coarser` ring."""

    __slots__ = ("_block", "_coarser", "_count", "_mapped_file", "_name_checksum", "_offset")

    def __init__(
        self, mapped_file: mmap.mmap, offset: int, name_checksum: int, coarser: _Ring | None
    ) -> None:
        self._mapped_file = mapped_file
        self._offset = offset
        self._name_checksum = name_checksum
        self._coarser = coarser
        self._count = 0
        self._block: list[_RawPoint] = []

    def add(self, point: _RawPoint) -> None:
        """Store a point in place of the oldest."""
        packed = _POINT.pack(*point)
        offset = self._offset + self._count % _RING_LENGTH * _RING_SLOT.size
        # The checksum reveals a torn point, and one of another metric.
        _RING_SLOT.pack_into(self._mapped_file, offset, packed, crc32(packed, self._name_checksum))
        self._count += 1
        if self._coarser is None:
            return
        block = self._block
        block.append(point)
        if len(block) >= _BLOCK_LENGTH:
            self._block = []
            for landmark in _find_landmarks(block):
                self._coarser.add(landmark)


class _ReportedMetric:
    """What a worker remembers of one metric. Without room on the disk, it has no `ring`."""

    __slots__ = ("epoch", "index", "name", "rewind_count", "ring", "step")

    def __init__(self, name: str, index: int, ring: _Ring | None) -> None:
        self.name = name
        self.index = index
        self.ring = ring
        self.epoch = 0
        self.step = -1
        self.rewind_count = 0
        """With `step`, where the worker was at the metric's last value."""


def _find_landmarks(block: list[_RawPoint]) -> list[_RawPoint]:
    """Return the ends and the extremes of each epoch of a block, or else of the whole block."""
    landmarks = []
    for _, points in groupby(block, key=itemgetter(3)):
        landmarks += _find_ends_and_extremes(list(points))
    # Epochs of very few points must not push everything else out of the coarser rings.
    if len(landmarks) > len(block) // 2:
        return _find_ends_and_extremes(block)
    return landmarks


def _find_ends_and_extremes(points: list[_RawPoint]) -> list[_RawPoint]:
    values = list(map(itemgetter(2), points))
    indices = {0, len(points) - 1, *find_extremes(values)}
    return [points[index] for index in sorted(indices)]


class ProgressFile:
    """The file to which this worker writes its progress. Creating it may raise `OSError`."""

    def __init__(self, spec: WorkerSpec) -> None:
        self._path = locate_worker_file(spec.address, "step")
        self._metrics_by_name: dict[str, _ReportedMetric] = {}
        """Each metric, by its shortened name."""
        self._adding_metric = threading.RLock()

        self._first_step: int | None = None
        self._last_step = 0
        self._rewind_count = 0
        """How often the step has gone back."""
        self._is_full = False

        # These are the parts of the record. `_metrics` and `_counts` list the metrics in the same
        # order.
        self._metrics: dict[str, float] = {}
        self._counts: list[int] = []
        self._non_finite: dict[int, tuple[int, int | None, float]] = {}

        # Allocate disk space only for the record at the start of the file. A metric's rings get
        # their space when it is first used.
        self._mapped_file = map_file(self._path, _FILE_BYTES, allocated_size=_RECORD_BYTES)

    def write(self, step: int | None, metrics: Mapping[str, Any]) -> None:
        """Store the step, and update the given metrics. Skip values that are not single numbers."""
        if step is not None:
            step = min(step, _MAX_STEP)
            if step < self._last_step:
                self._rewind_count += 1
            self._last_step = step
        if self._first_step is None:
            self._first_step = step
        for name, value in metrics.items():
            # Skip a metric for which there is no room before reading its value, since reading a
            # tensor waits for its GPU.
            if self._is_full and _shorten_name(name) not in self._metrics_by_name:
                continue
            try:
                number = float(value.item() if hasattr(value, "item") else value)
            except Exception:  # noqa: BLE001 - the value may be any object of the user's
                continue
            metric = self._metrics_by_name.get(name) or self._add_metric(name, number)
            if metric is not None:
                self._add_point(metric, step, number)

        progress = {
            "first_step": self._first_step,
            "step": step,
            "metrics": dict(self._metrics),
            "counts": self._counts,
            "non_finite": list(self._non_finite.values()),
        }
        write_record(self._mapped_file, 0, msgpack.packb(progress))

    def _add_metric(self, name: str, value: float) -> _ReportedMetric | None:
        """Return the metric for a name that is not known yet, or None if there are too many."""
        stored_name = _shorten_name(name)
        with self._adding_metric:
            if stored_name not in self._metrics_by_name:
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
                ring = self._make_rings(stored_name, index)
                self._metrics_by_name[stored_name] = _ReportedMetric(stored_name, index, ring)
            return self._metrics_by_name[stored_name]

    def _make_rings(self, name: str, index: int) -> _Ring | None:
        """Allocate a metric's rings and return the finest, or None if the disk has no room."""
        try:
            with open(self._path, "r+b") as file:
                os.posix_fallocate(file.fileno(), _locate_ring(index, 0), _METRIC_BYTES)
        except OSError:
            return None
        ring = None
        for level in reversed(range(_RINGS_PER_METRIC)):
            ring = _Ring(self._mapped_file, _locate_ring(index, level), crc32(name.encode()), ring)
        return ring

    def _add_point(self, metric: _ReportedMetric, step: int | None, value: float) -> None:
        index = metric.index
        # Note a value that is not finite only if it differs from the last one. A metric that has
        # been infinite from its start, such as a best loss, has not diverged. NaN differs even from
        # itself, so it is noted at once.
        if not isfinite(value) and value != self._metrics[metric.name]:
            self._non_finite.setdefault(index, (index, step, value))
        self._metrics[metric.name] = value
        if metric.ring is None:
            return
        if step is None:
            step = _NO_STEP
        else:
            # Count epochs for each metric, since training and evaluation may each have their own
            # steps. A metric that comes once in an epoch has the same step each time.
            if step <= metric.step and self._rewind_count != metric.rewind_count:
                metric.epoch = min(metric.epoch + 1, _MAX_EPOCH)
            metric.step = step
            metric.rewind_count = self._rewind_count
        number = self._counts[index]
        metric.ring.add((number, step, value, metric.epoch))
        self._counts[index] = number + 1


class ProgressReader:
    """Reads what a local worker has reported since the last reading."""

    def __init__(self, spec: WorkerSpec) -> None:
        self._path = locate_worker_file(spec.address, "step")
        self._read_counts: dict[str, int] = {}
        self._non_finite_metrics: set[str] = set()
        self.first_step: int | None = None
        self.step: int | None = None
        """The worker's step at the last reading."""

    def read_news(self) -> tuple[dict[str, list[ReportedPoint]], list[NonFiniteValue]]:
        """Return the new points of each metric, and the metrics that have become NaN or infinite.

        Of a metric that has been reported very often meanwhile, only landmarks and the last points
        are left.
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
                numbers = range(self._read_counts.get(name, 0), count)
                if numbers:
                    self._read_counts[name] = count
                    points[name] = _read_points(file.fileno(), name, index, numbers)
        return points, non_finite


def read_progress(spec: WorkerSpec) -> dict[str, Any]:
    """Return the "step" and "metrics" of a local worker, or `{}` if it has not reported any."""
    with (
        suppress(OSError),
        open(locate_worker_file(spec.address, "step"), "rb", buffering=0) as file,
    ):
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
    """Return a metric's points with these numbers, or the landmarks of overwritten ones."""
    name_checksum = crc32(name.encode())
    ring = os.pread(fd, _RING_BYTES, _locate_ring(index, 0))
    offsets = [number % _RING_LENGTH * _RING_SLOT.size for number in numbers[-_RING_LENGTH:]]
    slots = b"".join(ring[offset : offset + _RING_SLOT.size] for offset in offsets)
    points = dict(_decode_slots(slots, name_checksum, numbers))
    if len(points) < len(numbers):
        slots = os.pread(fd, _METRIC_BYTES - _RING_BYTES, _locate_ring(index, 1))
        points.update(_decode_slots(slots, name_checksum, numbers))
    return [points[number] for number in sorted(points)]


def _decode_slots(
    slots: bytes, name_checksum: int, numbers: range
) -> Iterator[tuple[int, ReportedPoint]]:
    """Yield each whole point that has one of `numbers`, after its number."""
    for packed, checksum in _RING_SLOT.iter_unpack(slots):
        number, step, value, epoch = _POINT.unpack(packed)
        if number in numbers and checksum == crc32(packed, name_checksum):
            yield number, ReportedPoint(number, None if step == _NO_STEP else step, value, epoch)


def _locate_ring(index: int, level: int) -> int:
    return _RECORD_BYTES + index * _METRIC_BYTES + level * _RING_BYTES


def _shorten_name(name: str) -> str:
    """Return the name under which a metric is stored. A long one loses its middle."""
    encoded = name.encode(errors="replace")
    name = encoded.decode()
    if len(name) <= _MAX_METRIC_NAME_LENGTH:
        return name
    # The checksum keeps apart the names that differ only in the part that is cut out.
    ending = f"~{crc32(encoded):08x}~{name[-_KEPT_NAME_ENDING:]}"
    return name[: _MAX_METRIC_NAME_LENGTH - len(ending)] + ending
