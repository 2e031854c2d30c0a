"""Test what `--real-gpus` gives to the tests, and how the report is written."""

import os
import time
from pathlib import Path

import pytest

from tests.gpu.report import ReportStep, compute_limit, write_report
from tests.support import gpus, posed_gpus, processes


def test_real_gpus_are_taken_from_the_persons_mask(monkeypatch):
    monkeypatch.setattr(posed_gpus, "can_pose", lambda: False)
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


def test_the_first_gpu_poses_where_there_are_too_few(monkeypatch):
    monkeypatch.setattr(posed_gpus, "can_pose", lambda: True)
    monkeypatch.setenv(gpus.REAL_GPUS_VARIABLE, "abcd")
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7")
    assert "LD_PRELOAD" not in gpus.standin_env(1)
    assert (gpus.choose_gpu_count(4), gpus.choose_gpu_count(8)) == (4, 2)

    env = gpus.standin_env(3)
    assert Path(env["LD_PRELOAD"].split(":")[0]).exists()
    assert (env["PYTHON_POSING_GPU"], env["CUDA_VISIBLE_DEVICES"]) == ("7", "0,1,2")
    assert env[gpus.REAL_GPUS_VARIABLE] == "ab00,ab01,ab02"


def test_the_option_is_refused_with_torchs_reason(monkeypatch):
    # Importing the real torch would take seconds.
    monkeypatch.setattr(gpus, "PRINT_UUIDS", "raise RuntimeError('Found no NVIDIA driver')")
    with pytest.raises(pytest.UsageError, match=r"needs a GPU.*Found no NVIDIA driver"):
        gpus.use_real_gpus()


def test_one_gpu_is_enough_for_the_tests_that_fall_back_to_it(monkeypatch):
    monkeypatch.setattr(posed_gpus, "can_pose", lambda: False)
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
    assert not write_report(steps, tmp_path / "report.md", time.monotonic() + 120)
    lines = (tmp_path / "report.md").read_text().splitlines()
    assert lines.index("NO") < lines.index("## Hangs") < lines.index("YES")
    assert lines[-3:] == [
        "- Fails: FAILED with exit code 1",
        "- Hangs: FAILED at its time limit",
        "- Passes: passed",
    ]


def test_the_steps_share_the_time_that_is_left():
    short, long = ReportStep("short", [], 10), ReportStep("long", [], 30)
    assert compute_limit(short, [long], left_s=80) == 20
    assert compute_limit(long, [], left_s=75) == 75


def test_what_a_step_leaves_running_is_killed(tmp_path):
    program = "import subprocess; print(subprocess.Popen(['sleep', '600']).pid)"
    step = ReportStep("Leaves", ["-c", program], 1)
    assert write_report([step], tmp_path / "report.md", time.monotonic() + 120)
    (pid,) = filter(str.isdigit, (tmp_path / "report.md").read_text().splitlines())
    deadline = time.monotonic() + 60
    while processes.is_alive(int(pid)):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_a_hang_is_cut_off_and_its_output_is_printed_before_the_next_test(write, shell):
    write(
        "test_two.py",
        """
        import pytest

        @pytest.mark.real_gpus
        @pytest.mark.timeout(600)
        def test_hangs(shell):
            shell("echo the evidence | tr a-z A-Z; sleep 600")

        def test_next():
            pass
        """,
    )
    command = "python -m pytest -p tests.conftest test_two.py --verbose --timeout=3"
    output = shell(f"{gpus.REAL_GPUS_VARIABLE}=first {command} --real-gpus", code=1)
    assert output.index("THE EVIDENCE") < output.index("test_next"), output
    assert "s for the call of test_two.py::test_hangs" in output


def test_the_printed_report_has_the_end_of_each_steps_output(tmp_path, capsys):
    steps = [
        ReportStep("Long", ["-c", "print(('x' * 1000 + '\\n') * 1000); exit('the cause')"], 1),
        ReportStep("Short", ["-c", "print('fine')"], 1),
    ]
    write_report(steps, tmp_path / "report.md", time.monotonic() + 120)
    pasted = capsys.readouterr().out.partition("# peer-runtime on real GPUs")[2]
    assert "Long: FAILED with exit code 1" in pasted
    assert "\nthe cause\n```" in pasted
    assert "```text\nfine\n```" in pasted
    assert len(pasted) < 11_000
