"""Steps that a worker reports, as its agent reads them."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from runtime.job import Entry
from runtime.status.progress import ProgressFile, read_progress, read_steps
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
