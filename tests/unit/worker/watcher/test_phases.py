"""Phases, as the agent reads them from the pulse."""

import enum
import time
from pathlib import Path
from typing import Any

import pytest

from runtime.diagnosis.worker_state import Pulse
from runtime.errors import MisuseError
from runtime.job import Entry
from runtime.status.pulse import PulseFile, read_pulse
from runtime.worker.identity import Worker
from tests.support.worker_process import worker_spec


@pytest.fixture
def worker(tmp_path: Path) -> Worker:
    worker = Worker(worker_spec(tmp_path, Entry("script", "train.py")))
    worker._phases.publish_to(PulseFile(worker._spec))
    return worker


def read(worker: Worker) -> Pulse:
    pulse = read_pulse(worker._spec)
    assert pulse is not None
    return pulse


def test_the_innermost_phase_shows_at_once_and_an_error_ends_it(worker: Worker) -> None:
    stage = enum.StrEnum("Stage", ["saving"])
    with worker.phase("evaluation", timeout=600):
        outer = read(worker)
        assert (outer.phase, outer.phase_timeout_s) == ("evaluation", 600)
        with pytest.raises(KeyError, match="saving"), worker.phase(stage.saving):
            raise KeyError(read(worker).phase)
        assert read(worker) == outer
    assert read(worker).phase == ""


def test_phases_of_tasks_may_end_in_any_order(worker: Worker) -> None:
    first = worker.phase("first")
    second = worker.phase("second")
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    assert read(worker).phase == "second"
    second.__exit__(None, None, None)
    assert read(worker).phase == ""


def test_an_inner_phase_does_not_hide_that_an_outer_one_is_overdue(worker: Worker) -> None:
    with worker.phase("evaluation", timeout=0.001), worker.phase("download"):
        time.sleep(0.002)
        assert read(worker).phase == "evaluation"


@pytest.mark.parametrize(
    ("name", "timeout"), [("", None), (3, None), ("x" * 201, None), ("a", 0), ("a", "5"), ("a", -1)]
)
def test_wrong_arguments_are_refused_before_the_block(
    worker: Worker, name: Any, timeout: Any
) -> None:
    with pytest.raises(MisuseError, match="must be a"):
        worker.phase(name, timeout)
