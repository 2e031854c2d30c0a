"""Curves: what an agent keeps of its workers' reports, and what a reader gets of that."""

from __future__ import annotations

import math
import random
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from runtime.errors import WireError
from runtime.job import ActorInfo, Entry
from runtime.status.history.curves import MAX_POINTS, Curve, join_curves
from runtime.status.history.metric_history import MAX_POINTS_PER_WORKER, MetricHistory, read_curves
from runtime.status.progress import ReportedPoint
from tests.support.worker_process import worker_spec


def describe_worker(rank: int = 0, role: str = "t") -> ActorInfo:
    info = worker_spec(Path("/unused"), Entry("script", "x.py")).info
    return replace(info, name=f"{role}-{rank}", role=role, rank=rank)


def make_points(steps: Iterable[int | None], value: float) -> list[ReportedPoint]:
    return [ReportedPoint(number, step, value) for number, step in enumerate(steps)]


def read_all(history: MetricHistory) -> list[Curve]:
    return read_curves(history.encode())


@pytest.mark.parametrize("seed", range(3))
def test_a_long_curve_keeps_reported_points_its_ends_and_its_spikes(seed: int) -> None:
    dice = random.Random(seed)
    stride = dice.choice([1, 10, 4096])
    reported = {stride * number + 5: dice.random() for number in range(20_000)}
    steps = list(reported)
    high, low, infinite = (dice.choice(steps[part : part + 5000]) for part in (0, 7000, 14_000))
    reported |= {high: 9.0, low: -9.0, infinite: math.inf}

    history = MetricHistory()
    worker = describe_worker()
    points = [ReportedPoint(0, step, value) for step, value in reported.items()]
    for start in range(0, len(points), 100):
        history.add(worker, 0, {"loss": points[start : start + 100]})

    [curve] = read_all(history)
    assert MAX_POINTS / 3 < len(curve.steps) <= MAX_POINTS
    assert curve.values == [reported[step] for step in curve.steps]
    assert curve.steps == sorted(set(curve.steps))
    assert {steps[0], steps[-1], high, low, infinite} <= set(curve.steps)
    gaps = [later - earlier for earlier, later in zip(curve.steps, curve.steps[1:], strict=False)]
    assert max(gaps) < steps[-1] / 50


def test_steps_that_a_restart_repeats_replace_the_earlier_ones() -> None:
    history = MetricHistory()
    history.add(describe_worker(), 0, {"loss": make_points(range(6), 1.0)})
    history.add(describe_worker(), 1, {"loss": make_points([None, 3, 4], 2.0)})
    [curve] = read_all(history)
    assert (curve.axis, curve.steps, curve.values) == ("step", [0, 1, 2, 3, 4], [1, 1, 1, 2, 2])


def test_reports_without_a_step_are_counted_until_a_step_comes() -> None:
    history = MetricHistory()
    history.add(describe_worker(), 0, {"load": make_points([None] * 2, 1.0)})
    history.add(describe_worker(), 1, {"load": make_points([None] * 2, 2.0)})
    [curve] = read_all(history)
    assert (curve.axis, curve.steps, curve.values) == ("report", [0, 1, 2, 3], [1, 1, 2, 2])
    history.add(describe_worker(), 1, {"load": make_points([70], 3.0)})
    [curve] = read_all(history)
    assert (curve.axis, curve.steps, curve.values) == ("step", [70], [3])


def test_the_pieces_of_a_worker_that_has_moved_are_joined() -> None:
    old_host = MetricHistory()
    new_host = MetricHistory()
    old_host.add(describe_worker(), 0, {"loss": make_points(range(500), 1.0)})
    new_host.add(describe_worker(), 1, {"loss": make_points(range(400, 900), 2.0)})
    [curve] = join_curves(read_all(new_host) + read_all(old_host))
    assert len(curve.steps) <= MAX_POINTS
    assert (curve.steps[0], curve.steps[-1]) == (0, 899)
    assert curve.values == [1.0 if step < 400 else 2.0 for step in curve.steps]


def test_a_worker_with_many_metrics_has_a_bounded_file() -> None:
    history = MetricHistory()
    for incarnation in range(3):
        points = make_points(range(incarnation * 256, (incarnation + 1) * 256), 1.0)
        names = [f"{incarnation // 2}/{number}" for number in range(128)]
        history.add(describe_worker(), incarnation, dict.fromkeys(names, points))
        assert len(history.encode()) < MAX_POINTS_PER_WORKER * 16 + 128 * 200
    assert [curve.metric for curve in read_all(history)] == names


def test_only_the_last_of_many_workers_that_have_ended_keep_their_curves() -> None:
    history = MetricHistory()
    worker = describe_worker()
    for number in range(600):
        actor = replace(worker, name=f"actor{number}-0", role=f"actor{number}")
        history.add(actor, 0, {"loss": make_points([1], 1.0)})
        history.note_exit(actor.name)
    assert {curve.role for curve in read_all(history)} == {f"actor{n}" for n in range(88, 600)}


@pytest.mark.parametrize("has_moved", [False, True])
def test_what_has_caused_a_restart_is_kept_beside_the_curve(has_moved: bool) -> None:
    values = [1.0] * 500 + [90.0, 1.0, math.inf, math.inf]
    points = [ReportedPoint(step, step, value) for step, value in enumerate(values)]
    hosts = [MetricHistory(), MetricHistory()]
    hosts[0].add(describe_worker(), 0, {"loss": points})
    hosts[has_moved].add(describe_worker(), 1, {"loss": make_points([None], 2.0)})
    hosts[has_moved].add(describe_worker(), 2, {"loss": make_points([10, 11], 2.0)})
    hosts[has_moved].add(describe_worker(), 3, {"loss": make_points([11], 3.0)})
    [curve] = join_curves(read_all(hosts[0]) + read_all(hosts[1]))
    assert curve.values == [1.0] * 10 + [2.0, 3.0]
    first, second = curve.replaced
    assert first.incarnation == 0
    assert {(0, 10, 1.0), (0, 500, 90.0), (0, 502, math.inf)} <= set(first.points)
    assert second == (2, [(0, 11, 2.0)])


def test_the_replaced_points_of_endless_restarts_are_bounded() -> None:
    history = MetricHistory()
    for incarnation in range(30):
        history.add(describe_worker(), incarnation, {"loss": make_points(range(500), 1.0)})
    [curve] = read_all(history)
    assert [stretch.incarnation for stretch in curve.replaced] == list(range(21, 29))
    assert sum(len(stretch.points) for stretch in curve.replaced) <= MAX_POINTS


def test_a_file_of_format_1_is_read() -> None:
    stored = {"worker": "t-0", "role": "t", "rank": 0, "metric": "loss", "axis": "step"}
    stored |= {"incarnation": 2, "steps": b"\7" + bytes(7), "values": bytes(7) + b"\x40", "new": 1}
    content = msgspec.msgpack.encode({"format": 1, "curves": [stored]})
    curve = Curve("t-0", "t", 0, "loss", "step", [7], [2.0], incarnation=2)
    assert read_curves(content) == [curve]


@pytest.mark.parametrize(
    ("content", "words"),
    [(b"", "damaged"), (b"\x82\xa6for", "damaged"), (b"\x81\xa6format\x03", "later version")],
)
def test_a_file_that_cannot_be_read_is_refused(content: bytes, words: str) -> None:
    with pytest.raises(WireError, match=words):
        read_curves(content)


def make_epochs(epoch_count: int, step_count: int) -> list[ReportedPoint]:
    """Return points whose value is their epoch, plus a little noise."""
    dice = random.Random(0)
    return [
        ReportedPoint(0, step, epoch + dice.random() / 2, epoch)
        for epoch in range(epoch_count)
        for step in range(step_count)
    ]


@pytest.mark.parametrize(("epoch_count", "step_count"), [(3, 5000), (200, 50), (5000, 2)])
def test_a_thinned_curve_keeps_its_epochs_while_they_fit(epoch_count: int, step_count: int) -> None:
    points = make_epochs(epoch_count, step_count)
    points[777] = points[777]._replace(value=-9.0)
    points[778] = points[778]._replace(value=math.inf)
    history = MetricHistory()
    for start in range(0, len(points), 100):
        history.add(describe_worker(), 0, {"loss": points[start : start + 100]})
    [curve] = read_all(history)
    kept = curve.list_points()
    assert len(kept) <= MAX_POINTS
    for point in (points[0], points[777], points[778], points[-1]):
        assert (point.epoch, point.step, point.value) in kept
    assert len(set(curve.epochs)) >= min(epoch_count, 100)
    if epoch_count < MAX_POINTS / 2:
        assert set(curve.epochs) == set(range(epoch_count))


@pytest.mark.parametrize("has_moved", [False, True])
@pytest.mark.parametrize(
    ("point_count", "first_step", "expected"),
    [
        (7, 1, [(0, 0), (0, 1), (0, 2), (0, 3), (1, 0), (1, 1)]),
        (8, 0, [(epoch, step) for epoch in (0, 1) for step in range(4)] + [(2, 0)]),
    ],
)
def test_a_restart_replaces_only_steps_of_an_unfinished_epoch(
    point_count: int, first_step: int, expected: list[tuple[int, int]], has_moved: bool
) -> None:
    hosts = [MetricHistory(), MetricHistory()]
    hosts[0].add(describe_worker(), 0, {"loss": make_epochs(2, 4)[:point_count]})
    hosts[has_moved].add(describe_worker(), 1, {"loss": make_points([first_step], 9.0)})
    [curve] = join_curves(read_all(hosts[0]) + read_all(hosts[1]))
    assert [point[:2] for point in curve.list_points()] == expected
    assert curve.values[-1] == 9


def test_several_values_at_one_step_all_stay() -> None:
    history = MetricHistory()
    points = [ReportedPoint(number, 4, value) for number, value in enumerate([1.0, 50.0, 2.0])]
    history.add(describe_worker(), 0, {"loss": points})
    assert read_all(history)[0].values == [1, 50, 2]
