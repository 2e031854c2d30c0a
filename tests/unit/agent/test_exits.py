"""Reading what a worker wrote about its own end."""

from __future__ import annotations

import json
import logging
import os
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from runtime.agent.exits import add_error_file, is_exiting
from runtime.base.wall_clock import read_wall_clock
from runtime.control.failures import Death

DEATH = Death("a-0", "a", 0)


def written(path: Path, record: Any) -> str:
    path.write_text(record if isinstance(record, str) else json.dumps(record))
    return str(path)


def test_the_report_has_the_error_the_step_and_the_moment_of_raising(tmp_path: Path) -> None:
    extra = {"py_callstack": "line 3", "timestamp": "99"}
    record = {"message": {"message": "bad", "extraInfo": extra}, "type": "ValueError"}
    path = written(tmp_path / "e", record | {"step": 7, "monotonic": 48.0})
    error = {"type": "ValueError", "message": "bad", "traceback": "line 3"}
    found = add_error_file(replace(DEATH, at=1000.0, host_time=50.0), path)
    assert found == replace(DEATH, at=998.0, host_time=48.0, error=error, step=7)


@pytest.mark.parametrize(("modified", "raised"), [(100.25, 0.25), (7.0, 0.0), (3700.0, 1.0)])
def test_a_file_servers_clock_moves_an_error_of_torchelastic_within_its_second_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, modified: float, raised: float
) -> None:
    monkeypatch.setattr("runtime.agent.exits.read_wall_clock", lambda: 150.0)
    monkeypatch.setattr("runtime.agent.exits.time", SimpleNamespace(monotonic=lambda: 50.0))
    path = written(tmp_path / "e", {"message": {"extraInfo": {"timestamp": "100"}}})
    os.utime(path, (modified, modified))
    assert add_error_file(replace(DEATH, host_time=50.0), path).host_time == raised


def test_a_process_that_runs_is_not_exiting() -> None:
    assert not is_exiting(os.getpid())


def test_torchelastics_short_form_is_read(tmp_path: Path) -> None:
    found = add_error_file(DEATH, written(tmp_path / "e", {"message": "bad"}))
    assert found == replace(DEATH, error={"type": "", "message": "bad", "traceback": ""}, step=None)


@pytest.mark.parametrize(("blames", "copied"), [(["w-1"], ["w-1"]), ([], None), ("w-1", None)])
def test_the_actors_that_an_error_blames_are_copied(tmp_path: Path, blames, copied) -> None:
    path = written(tmp_path / "e", {"message": "bad", "blames": blames})
    assert add_error_file(DEATH, path).error.get("blames") == copied


def test_what_no_message_can_carry_is_left_out(tmp_path: Path) -> None:
    details = {"stage": "gloo", "timed_out": True, "run": 10**30}
    path = written(tmp_path / "e", {"message": "bad", "details": details, "step": 10**30})
    death = add_error_file(DEATH, path)
    assert death.error["details"] == {"stage": "gloo", "timed_out": True}
    assert death.step is None


def test_no_file_is_no_report(tmp_path: Path) -> None:
    assert add_error_file(DEATH, str(tmp_path / "none")) == DEATH


@pytest.mark.parametrize("text", ["", "{", "[]", "3", '{"message": 5}', "{}"])
def test_half_a_file_is_no_report_and_is_told(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, text: str
) -> None:
    with caplog.at_level(logging.WARNING, "runtime"):
        assert add_error_file(DEATH, written(tmp_path / "e", text)) == DEATH
    assert "cannot read" in caplog.text


def test_the_wall_clock_is_that_of_files(tmp_path: Path) -> None:
    (tmp_path / "now").write_text("")
    assert abs((tmp_path / "now").stat().st_mtime - read_wall_clock()) < 5
