"""Test what `--real-gpus` gives to the tests, and how the report is written."""

import os
from pathlib import Path

import pytest

from tests.gpu.report import ReportStep, write_report
from tests.support import gpus


def test_real_gpus_are_taken_from_the_persons_mask(monkeypatch):
    monkeypatch.setenv(gpus.REAL_GPUS_VARIABLE, "first,second,third")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7,4,5,-1,6")
    env = gpus.standin_env(2)
    assert env["CUDA_VISIBLE_DEVICES"] == "7,4"
    assert "PYTHON_STANDIN_GPUS" not in env
    last_folder = env["PYTHONPATH"].split(os.pathsep)[-1]
    assert Path(last_folder, "standin.py").exists()
    assert (gpus.choose_gpu_count(3), gpus.choose_gpu_count(4)) == (3, 2)
    with pytest.raises(pytest.skip.Exception, match="needs 4 GPUs, but has 3"):
        gpus.standin_env(4)

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES")
    assert gpus.standin_env(2)["CUDA_VISIBLE_DEVICES"] == "0,1"


def test_the_option_is_refused_with_torchs_reason(monkeypatch):
    # Importing the real torch would take seconds.
    monkeypatch.setattr(gpus, "PRINT_UUIDS", "raise RuntimeError('Found no NVIDIA driver')")
    with pytest.raises(pytest.UsageError, match=r"needs a GPU.*Found no NVIDIA driver"):
        gpus.use_real_gpus()


def test_one_gpu_is_enough_for_the_tests_that_fall_back_to_it(monkeypatch):
    monkeypatch.setattr(gpus, "PRINT_UUIDS", "print('first')")
    monkeypatch.setenv(gpus.REAL_GPUS_VARIABLE, "")
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    gpus.use_real_gpus()
    assert gpus.standin_env(gpus.choose_gpu_count(2, fallback=1))["CUDA_VISIBLE_DEVICES"] == "0"


def test_the_report_goes_on_after_a_failure_and_a_hang(tmp_path):
    steps = [
        ReportStep("Fails", ["-c", "raise SystemExit('no'.upper())"], 1),
        ReportStep("Hangs", ["-c", "import signal; signal.pause()"], 0.005),
        ReportStep("Passes", ["-c", "print('yes'.upper())"], 1),
    ]
    assert not write_report(steps, tmp_path / "report.md")
    lines = (tmp_path / "report.md").read_text().splitlines()
    assert lines.index("NO") < lines.index("## Hangs") < lines.index("YES")
    assert lines[-3:] == [
        "- Fails: FAILED with exit code 1",
        "- Hangs: FAILED at its time limit",
        "- Passes: passed",
    ]


def test_the_printed_report_has_the_end_of_each_steps_output(tmp_path, capsys):
    steps = [
        ReportStep("Long", ["-c", "print(('x' * 1000 + '\\n') * 1000); exit('the cause')"], 1),
        ReportStep("Short", ["-c", "print('fine')"], 1),
    ]
    write_report(steps, tmp_path / "report.md")
    pasted = capsys.readouterr().out.partition("# peer-runtime on real GPUs")[2]
    assert "Long: FAILED with exit code 1" in pasted
    assert "\nthe cause\n```" in pasted
    assert "```text\nfine\n```" in pasted
    assert len(pasted) < 11_000
