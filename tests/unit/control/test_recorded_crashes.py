"""The first failure and the box, for the deaths that the masters of real jobs have recorded."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from runtime.control.failures import Death, find_root_cause
from runtime.status.report import Outcome, format_failure_box
from tests.hangs.evidence import RECORDED_FOLDER

PATHS = sorted((RECORDED_FOLDER / "crashes").glob("*.json"))


class Crash(msgspec.Struct):
    """The deaths of one job, with the worker and the place that are to be named."""

    program: str
    source: str
    """The URL of the public report from which the program was rebuilt."""
    worker: str
    file: str
    line: int
    server_roles: list[str]
    deaths: list[Death]


@pytest.mark.parametrize("path", PATHS, ids=lambda path: path.stem)
def test_the_box_of_a_recorded_crash_shows_its_cause(path: Path) -> None:
    crash = msgspec.json.decode(path.read_bytes(), type=Crash)
    current = [death for death in crash.deaths if not death.recovered]
    first = find_root_cause(current, crash.deaths, crash.server_roles)
    assert first is not None
    assert first.name == crash.worker

    box = format_failure_box(Outcome(first.exit_code, "failed", failures=(first,)))
    assert f'{crash.file}", line {crash.line}' in box, box
