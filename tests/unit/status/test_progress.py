"""Steps that a worker reports, as its agent reads them."""

from __future__ import annotations

import math
from dataclasses import replace
from pathlib import Path

import numpy
import pytest

from runtime.job import Entry
from runtime.plan.worker_spec import WorkerSpec
from runtime.status.progress import ProgressFile, ProgressReader, read_progress, read_steps
from runtime.worker.identity import Worker
from tests.support.worker_process import worker_spec


def test_the_agent_reads_what_a_worker_has_reported_last(tmp_path: Path) -> None:
    spec = worker_spec(tmp_path, Entry("script", "x.py"))
    assert read_steps([spec]) == {}
    worker = Worker(spec)
    worker.report(loss=1.0)
    assert read_steps([spec]) == {}
    for step in (0, 7, 2**70):
        worker.report(step=step)
        worker.report(loss=0.5)
        assert read_steps([spec]) == {spec.info.name: min(step, 2**64 - 2)}


def test_a_worker_whose_reports_nobody_can_see_goes_on(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    spec = replace(
        worker_spec(tmp_path, Entry("script", "x.py")), address="ipc:///no/such/folder/x"
    )
    worker = Worker(spec)
    worker.report(step=1)
    worker.report(step=2)
    assert worker.progress is not None
    assert worker.progress.step == 2
    assert len(caplog.records) == 1
    assert read_steps([spec]) == {}


def test_a_second_writer_does_not_empty_the_page_of_the_first(tmp_path: Path) -> None:
    spec = worker_spec(tmp_path, Entry("script", "x.py"))
    ProgressFile(spec).write(3, {})
    ProgressFile(spec)
    assert read_progress(spec)["step"] == 3


def test_a_metric_may_be_named_after_a_file_whose_name_is_not_utf8(tmp_path: Path) -> None:
    spec = worker_spec(tmp_path, Entry("script", "x.py"))
    Worker(spec).report(1, **{"caf\udce9": 0.5})
    assert read_progress(spec) == {"step": 1, "metrics": {"caf?": 0.5}}


@pytest.fixture
def spec(tmp_path: Path) -> WorkerSpec:
    return worker_spec(tmp_path, Entry("script", "x.py"))


def test_the_first_value_that_is_not_finite_is_kept_with_its_step(spec: WorkerSpec) -> None:
    worker = Worker(spec)
    reader = ProgressReader(spec)
    assert reader.read_news() == ({}, [])
    worker.report(early=math.nan, best=math.inf)
    for step in range(1000):
        loss = numpy.float16("nan") if step in (17, 40) else 1.0
        worker.report(step, loss=loss, norm=numpy.array([math.inf if step >= 500 else 2.0]))
    _, found = reader.read_news()
    assert [(metric, step, str(value)) for metric, step, value in found] == [
        ("early", None, "nan"),
        ("loss", 17, "nan"),
        ("norm", 500, "inf"),
    ]
    assert reader.read_news() == ({}, [])


def test_a_metric_has_points_only_at_the_steps_at_which_it_was_reported(spec: WorkerSpec) -> None:
    worker = Worker(spec)
    reader = ProgressReader(spec)
    for step in range(1000):
        worker.report(step, loss=step / 2, text="no number", vector=numpy.ones(2))
        if step % 400 == 0:
            worker.report(accuracy=step / 4)
    points, _ = reader.read_news()
    assert points.keys() == {"loss", "accuracy"}
    assert points["accuracy"] == [(0, 0, 0.0, 0), (1, 400, 100.0, 0), (2, 800, 200.0, 0)]
    assert points["loss"][-256:] == [(step, step, step / 2, 0) for step in range(1000 - 256, 1000)]
    worker.report(1000, loss=7)
    assert reader.read_news() == ({"loss": [(1000, 1000, 7.0, 0)]}, [])


def test_a_point_of_another_writer_is_not_taken_for_a_metrics_own(spec: WorkerSpec) -> None:
    parent = ProgressFile(spec)
    forked_child = ProgressFile(spec)
    parent.write(1, {"loss": 1.0})
    forked_child.write(1, {"rows": 64})
    parent.write(2, {"loss": 2.0})
    assert ProgressReader(spec).read_news() == ({"loss": [(1, 2, 2.0, 0)]}, [])


def test_the_most_metrics_with_the_longest_names_all_fit(spec: WorkerSpec) -> None:
    names = [chr(0x1F600 + number) * 100 for number in range(140)]
    Worker(spec).report(2**70, **dict.fromkeys(names, math.nan))
    points, found = ProgressReader(spec).read_news()
    assert list(points) == [value.metric for value in found]
    assert [name[0] for name in points] == [name[0] for name in names[:128]]
    assert all(points.values())


def test_long_names_of_metrics_stay_apart_and_keep_their_ends(spec: WorkerSpec) -> None:
    reward = "rewards/a_reward_function_whose_name_is_very_long"
    names = [f"{reward}/mean", f"{reward}/std", f"{reward.replace('whose', 'WHOSE')}/std"]
    Worker(spec).report(1, **{name: number for number, name in enumerate(names)})
    metrics = read_progress(spec)["metrics"]
    assert list(metrics.values()) == [0, 1, 2]
    assert [name.rpartition("/")[2] for name in metrics] == ["mean", "std", "std"]
    assert {len(name) for name in metrics} == {48}


def test_the_first_metric_beyond_the_limit_is_named_once(
    spec: WorkerSpec, caplog: pytest.LogCaptureFixture
) -> None:
    progress = ProgressFile(spec)
    progress.write(1, {f"reward{number}": 0 for number in range(128)} | {"text": "no number"})
    progress.write(2, {"late_loss": 1, "later_loss": 2})
    progress.write(3, {"later_loss": 2})
    (message,) = caplog.messages
    assert "'late_loss' and any further ones are dropped" in message


@pytest.mark.parametrize("step_count", [300, 40_000])
def test_a_loop_that_outruns_the_agent_keeps_the_ends_and_extremes_of_each_epoch(
    spec: WorkerSpec, step_count: int
) -> None:
    progress = ProgressFile(spec)
    odd_values = {77: 50.0, 78: math.inf, 79: -50.0}
    for epoch in range(3):
        for step in range(step_count):
            progress.write(step, {"loss": odd_values.get(step, epoch + 1 / (step + 1))})
    points = ProgressReader(spec).read_news()[0]["loss"]
    assert [point.number for point in points] == sorted({point.number for point in points})
    places = {(point.epoch, point.step) for point in points}
    for epoch in range(3):
        assert {(epoch, step) for step in (0, 77, 78, 79, step_count - 1)} <= places


def test_each_metric_counts_its_own_epochs(spec: WorkerSpec) -> None:
    worker = Worker(spec)
    for epoch in range(2):
        for step in range(2):
            worker.report(10 + 2 * epoch + step, loss=1)
            worker.report(loss=2)
        for step in range(2):
            worker.report(step, eval_loss=1)
        worker.report(accuracy=1)
    points, _ = ProgressReader(spec).read_news()
    epochs = {name: [point.epoch for point in points[name]] for name in points}
    assert epochs == {"loss": [0] * 8, "eval_loss": [0, 0, 1, 1], "accuracy": [0, 1]}
