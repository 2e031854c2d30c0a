"""The screen says when a restarted trainer has not resumed."""

from dataclasses import replace

import pytest

from runtime.agent.reports import ReportRecorder
from runtime.job import Entry
from runtime.status.history.event_log import EventLog
from runtime.status.progress import ProgressFile
from tests.support.worker_process import worker_spec


@pytest.mark.parametrize(
    ("attempts", "expected"),
    [
        (
            [(10, 480), (10, 20)],
            ["trainer begins again at step 10, though it had reached step 480"],
        ),
        ([(10, 480), (410, 500), (410, 600)], []),
        ([(10,), (10, 20)], []),
        ([(10, 480), ()], []),
    ],
)
def test_steps_that_begin_anew_are_named(tmp_path, attempts, expected):
    shown = []
    recorder = ReportRecorder(EventLog(), None, shown.append, keeps_curves=False)
    first_spec = worker_spec(tmp_path, Entry("script", "train.py"))
    for incarnation, steps in enumerate(attempts):
        spec = replace(
            first_spec, incarnation=incarnation, address=f"ipc://{tmp_path}/{incarnation}"
        )
        recorder.follow(spec)
        progress = ProgressFile(spec)
        for step in steps:
            progress.write(step, {})
        recorder.finish(spec)
    assert [line.partition(":")[0] for line in shown] == expected
