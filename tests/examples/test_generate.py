"""The example that generates, scores and filters, with its real pretrained models."""

import json
import shutil

import pytest

from tests.support.job import ROOT


def read_rows(folder):
    parts = sorted(folder.glob("*.jsonl"))
    return [json.loads(line) for part in parts for line in part.read_bytes().splitlines()]


@pytest.mark.timeout(900)
def test_each_question_is_answered_once_and_the_relevant_answers_are_kept(shell, tmp_path):
    example = ROOT / "examples" / "generate"
    shutil.copytree(example, tmp_path, dirs_exist_ok=True, ignore=shutil.ignore_patterns("out"))
    # Other tests turn the hub off for their whole process.
    shell("HF_HUB_OFFLINE=0 OMP_NUM_THREADS=1 peer-runtime launch --job job.toml", timeout=800)

    answers = read_rows(tmp_path / "out" / "answers")
    assert sorted(row["input_index"] for row in answers) == sorted([*range(6)] * 2)
    kept = read_rows(tmp_path / "out" / "kept")
    assert 0 < len(kept) <= len(answers)
    for row in kept:
        assert row.pop("score") >= 5
        assert row in answers
