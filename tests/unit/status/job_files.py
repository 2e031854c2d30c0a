"""The files by which the commands find a job."""

from __future__ import annotations

from pathlib import Path

import pytest

from runtime.status.records import JobHost, JobRecord


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path))
    return tmp_path / ".runtime" / "jobs"


def endpoint(job_id: str = "j1", **more: object) -> JobRecord:
    values: dict[str, object] = {
        "name": "train",
        "started": 100.0,
        "hosts": (JobHost("h1", "/nowhere/logs"), JobHost("h2", "~/logs")),
        "peer": "@agent-0.ab",
    }
    return JobRecord(job_id, **{**values, **more})  # type: ignore[arg-type]
