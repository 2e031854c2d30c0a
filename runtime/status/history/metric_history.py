"""Record the curves of one host's workers in bounded memory, store them, and read them again.

The agent adds the points that its workers have reported (`progress.py`), and now and then replaces
its file of curves (`history_files.py`). This is a stored format: msgpack, as `_StoredCurves`
declares it. Fields may be added. Any other change needs a new `_FORMAT_VERSION`.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Mapping, Sequence

import msgspec

from runtime.base.messages import Payload
from runtime.errors import WireError
from runtime.job import ActorInfo
from runtime.status.history.curves import (
    MAX_POINTS,
    Axis,
    Curve,
    CurvePoint,
    ReplacedPoints,
    add_replaced,
    locate_restart,
    thin_points,
)
from runtime.status.progress import MAX_METRICS, ReportedPoint

_FORMAT_VERSION = 2
"""Format 2 has added epochs, and several points at one step. Format 1 is a special case of it."""
MAX_POINTS_PER_WORKER = 8192
"""The points that a worker's metrics share. Each takes 16 bytes, or 24 with epochs."""
_MAX_ENDED_WORKERS = 512
"""The most workers that have ended and keep their curves. A driver may make new ones for ever."""


class _StoredCurve(Payload):
    """A `Curve` whose points are packed as little-endian 64-bit numbers."""

    worker: str
    role: str
    rank: int
    metric: str
    axis: Axis
    incarnation: int
    steps: bytes
    values: bytes
    epochs: bytes = b""
    replaced: list[ReplacedPoints] = msgspec.field(default_factory=list)


class _StoredFormat(Payload):
    """The field that every format of the file has."""

    format: int


class _StoredCurves(_StoredFormat):
    """The content of one agent's file."""

    curves: list[_StoredCurve]


class _GrowingCurve:
    """The points of one metric of one worker, through all of the worker's restarts on this host."""

    def __init__(self) -> None:
        self.axis: Axis = "report"
        self.steps = array("Q")
        self.values = array("d")
        self.epochs = array("Q")
        self.replaced: list[ReplacedPoints] = []
        self.incarnation = 0
        self._incarnation_with_steps = 0
        self._limit = MAX_POINTS
        self._earlier_report_count = 0
        """How often the worker's earlier processes have reported the metric without a step."""
        self._first_epoch: int | None = None
        """The epoch in which the current process has begun, once it has reported a step."""

    def extend(self, points: Sequence[ReportedPoint], incarnation: int) -> None:
        """Add points. Those of a restarted worker replace the steps that it repeats."""
        if incarnation != self.incarnation and self.steps:
            self._earlier_report_count = self.steps[-1] + 1
            self._first_epoch = None
        self.incarnation = incarnation
        for number, step, value, epoch in points:
            if step is None:
                if self.axis == "step":
                    # Skip the point. The curve is by step, and a restarted worker has not reported
                    # its step yet.
                    continue
                step = self._earlier_report_count + number
            elif self._first_epoch is None:
                self._begin_steps_of_process(step)
            self.steps.append(step)
            self.values.append(value)
            self.epochs.append((self._first_epoch or 0) + epoch)

    def thin(self, limit: int) -> None:
        """If there are more than `limit` points, drop enough to leave room for a while."""
        self._limit = limit
        if len(self.steps) > limit:
            self._set_points(thin_points(self._list_points(), limit * 3 // 4))

    def _begin_steps_of_process(self, step: int) -> None:
        points = self._list_points() if self.axis == "step" else []
        kept_count, self._first_epoch = locate_restart(points, step) if points else (0, 0)
        self.replaced = add_replaced(
            self.replaced, self._incarnation_with_steps, points[kept_count:], self._limit
        )
        self._incarnation_with_steps = self.incarnation
        self._set_points(points[:kept_count])
        self.axis = "step"

    def _list_points(self) -> list[CurvePoint]:
        return list(map(CurvePoint, self.epochs, self.steps, self.values))

    def _set_points(self, points: Sequence[CurvePoint]) -> None:
        self.epochs = array("Q", [point.epoch for point in points])
        self.steps = array("Q", [point.step for point in points])
        self.values = array("d", [point.value for point in points])


class MetricHistory:
    """The curves of the workers of one host."""

    def __init__(self) -> None:
        self._curves: dict[str, dict[str, _GrowingCurve]] = {}
        """By worker and metric."""
        self._infos: dict[str, ActorInfo] = {}
        self._ended_workers: dict[str, None] = {}
        """The workers with curves that do not run, in the order of their end."""

    def add(
        self, info: ActorInfo, incarnation: int, points: Mapping[str, Sequence[ReportedPoint]]
    ) -> None:
        """Add the new points of each of a worker's metrics."""
        self._infos[info.name] = info
        self._ended_workers.pop(info.name, None)
        curves = self._curves.setdefault(info.name, {})
        for metric, new_points in points.items():
            if metric not in curves:
                curves[metric] = _GrowingCurve()
            curves[metric].extend(new_points, incarnation)

        # Drop the curves of the oldest incarnations first. Each process has at most `MAX_METRICS`
        # metrics, but a restarted process may use other names.
        while len(curves) > MAX_METRICS:
            del curves[min(curves, key=lambda metric: curves[metric].incarnation)]
        for curve in curves.values():
            curve.thin(min(MAX_POINTS, MAX_POINTS_PER_WORKER // len(curves)))

    def note_exit(self, worker: str) -> None:
        """Note that a worker has ended, and forget the first that has if there are too many."""
        if worker in self._curves:
            self._ended_workers[worker] = None
        if len(self._ended_workers) > _MAX_ENDED_WORKERS:
            oldest = next(iter(self._ended_workers))
            del self._ended_workers[oldest]
            del self._curves[oldest]
            del self._infos[oldest]

    def encode(self) -> bytes:
        """Return the content of the file, which `read_curves` reads."""
        stored = []
        for worker, curves in self._curves.items():
            info = self._infos[worker]
            for metric, curve in curves.items():
                if curve.steps:
                    stored.append(_pack_curve(info, metric, curve))
        return msgspec.msgpack.encode(_StoredCurves(_FORMAT_VERSION, stored))


def read_curves(content: bytes) -> list[Curve]:
    """Return the curves in one agent's file. Raise `WireError`."""
    try:
        version = msgspec.msgpack.decode(content, type=_StoredFormat).format
        if version > _FORMAT_VERSION:
            raise WireError(f"the file has format {version}, which only a later version reads")
        stored = msgspec.msgpack.decode(content, type=_StoredCurves)
        return [_unpack_curve(curve) for curve in stored.curves if curve.steps]
    except (msgspec.DecodeError, struct.error) as error:
        raise WireError(f"the file is damaged: {error}") from None


def _pack_curve(info: ActorInfo, metric: str, curve: _GrowingCurve) -> _StoredCurve:
    count = len(curve.steps)
    return _StoredCurve(
        worker=info.name,
        role=info.role,
        rank=info.rank,
        metric=metric,
        axis=curve.axis,
        incarnation=curve.incarnation,
        steps=struct.pack(f"<{count}Q", *curve.steps),
        values=struct.pack(f"<{count}d", *curve.values),
        epochs=struct.pack(f"<{count}Q", *curve.epochs) if curve.epochs[-1] else b"",
        replaced=curve.replaced,
    )


def _unpack_curve(stored: _StoredCurve) -> Curve:
    count = len(stored.steps) // 8
    return Curve(
        worker=stored.worker,
        role=stored.role,
        rank=stored.rank,
        metric=stored.metric,
        axis=stored.axis,
        steps=list(struct.unpack(f"<{count}Q", stored.steps)),
        values=list(struct.unpack(f"<{count}d", stored.values)),
        incarnation=stored.incarnation,
        epochs=list(struct.unpack(f"<{count}Q", stored.epochs)) if stored.epochs else [],
        replaced=stored.replaced,
    )
