"""Verdicts on looks that were recorded from real jobs, by `python -m tests.hangs.evidence`."""

from __future__ import annotations

from pathlib import Path

import pytest

from runtime.diagnosis.screens import format_verdict
from tests.hangs.evidence import RECORDED_FOLDER, list_mistakes, read_evidence, replay


@pytest.mark.parametrize("path", sorted(RECORDED_FOLDER.glob("*.json")), ids=lambda path: path.stem)
def test_a_recorded_job_gets_its_verdict(path: Path) -> None:
    evidence = read_evidence(path)
    verdict = replay(evidence)
    assert list_mistakes(verdict, evidence.expected) == [], format_verdict(verdict, path.stem)
