"""The launcher, its agent and its workers as a user meets them: what the death and output tests
leave out.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.job import Job

Write = Callable[[str, str], Path]
Launch = Callable[..., Job]

TWO = ("--nproc-per-node", "2", "--role", "trainer")


def said(job: Job) -> list[str]:
    return sorted(line.partition("] ")[2] for line in job.out.splitlines())


def test_workers_have_torchruns_environment_and_their_arguments(
    write: Write, launch: Launch
) -> None:
    script = write(
        "train.py",
        """
        import json, os, sys
        names = (
            "RANK LOCAL_RANK WORLD_SIZE LOCAL_WORLD_SIZE GROUP_RANK GROUP_WORLD_SIZE ROLE_NAME "
            "ROLE_RANK ROLE_WORLD_SIZE MASTER_ADDR TORCHELASTIC_RESTART_COUNT"
        ).split()
        print(
            json.dumps([sys.argv[1:], {n: os.environ[n] for n in names}, os.environ["MASTER_PORT"]])
        )
        """,
    )
    job = launch(*TWO, script, "--lr", "a b")
    assert job.wait() == 0, job.describe()
    found = [json.loads(line) for line in said(job)]
    assert len({port for _, _, port in found}) == 1
    for rank, (argv, env, _) in enumerate(sorted(found, key=lambda item: item[1]["RANK"])):
        assert argv == ["--lr", "a b"]
        assert env == {
            "RANK": str(rank),
            "LOCAL_RANK": str(rank),
            "WORLD_SIZE": "2",
            "LOCAL_WORLD_SIZE": "2",
            "GROUP_RANK": "0",
            "GROUP_WORLD_SIZE": "1",
            "ROLE_NAME": "trainer",
            "ROLE_RANK": str(rank),
            "ROLE_WORLD_SIZE": "2",
            "MASTER_ADDR": "127.0.0.1",
            "TORCHELASTIC_RESTART_COUNT": "0",
        }


def test_each_attempt_of_a_gang_has_a_new_port_and_the_same_ranks(
    write: Write, launch: Launch
) -> None:
    script = write(
        "train.py",
        """
        import os, sys, time
        attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
        print(f"{attempt} {os.environ['RANK']} {os.environ['MASTER_PORT']}")  # one write, or none
        if attempt != "2":
            if os.environ["RANK"] == "1":
                os.kill(os.getpid(), 9)
            time.sleep(60)
        """,
    )
    job = launch(*TWO, "--max-restarts", "2", script)
    assert job.wait() == 0, job.describe()
    found = [line.split() for line in said(job)]
    ports = {attempt: port for attempt, rank, port in found}
    assert len(set(ports.values())) == 3
    assert ("2", "0") in {(attempt, rank) for attempt, rank, _ in found}
    told = [line for line in job.err.splitlines() if "restarting" in line]
    assert len(told) == 2, job.err
    assert "trainer-1 failed (SIGKILL)" in told[0]
    assert "attempt 2 of 2" in told[1]
    job.assert_nothing_left()


def test_a_gang_restart_does_not_wait_long_for_workers_that_ignore_the_stop(
    write: Write, launch: Launch
) -> None:
    script = write(
        "train.py",
        """
        import os, signal, sys, time
        if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
            sys.exit()
        if os.environ["RANK"] == "0":
            signal.signal(signal.SIGTERM, signal.SIG_IGN)
            open("deaf", "w").close()
            time.sleep(60)
        while not os.path.exists("deaf"):
            time.sleep(0.01)
        os._exit(4)
        """,
    )
    job = launch(*TWO, "--max-restarts", "1", script)
    assert job.wait() == 0, job.describe()
    assert job.seconds < 15
    job.assert_nothing_left()


def test_a_program_gets_the_environment_and_its_exit_code_counts(launch: Launch) -> None:
    job = launch(*TWO, "--no-python", "sh", "-c", "echo rank $RANK; exit $((RANK * 5))")
    assert job.wait() == 5, job.describe()
    assert "rank 1" in said(job)
    job.assert_nothing_left()


def test_a_program_that_cannot_be_executed_ends_with_126_or_127(
    write: Write, launch: Launch
) -> None:
    plain = write("plain.txt", "no program")
    for program, code in ((plain, 126), ("no-such-program", 127)):
        job = launch("--nproc-per-node", "1", "--no-python", program)
        assert job.wait() == code, job.describe()
        assert str(program) in job.err


def test_an_interpreter_of_its_own_is_exec_and_a_missing_one_is_named(
    write: Write, launch: Launch
) -> None:
    script = write("train.py", "import sys\nprint(sys.executable, sys.flags.dev_mode)\n")
    python = write("python.sh", f'#!/bin/sh\nexec {sys.executable} -X dev -W ignore "$@"\n')
    python.chmod(0o755)
    job = launch("--nproc-per-node", "1", "--python", python, script)
    assert job.wait() == 0, job.describe()
    assert said(job) == [f"{sys.executable} True"]
    job = launch("--nproc-per-node", "1", "--python", "/no/python", script)
    assert job.wait() == 127, job.describe()
    assert "/no/python" in job.err


def test_ctrl_c_while_modules_are_imported_for_the_workers_does_not_wait_for_them(
    write: Write, launch: Launch
) -> None:
    write("slow.py", "import time\nopen('importing', 'w').close()\ntime.sleep(60)\n")
    job = launch(*TWO, "--preload", "slow", write("train.py", "print('ran')\n"))
    job.wait_for_files("importing")
    job.signal(signal.SIGINT)
    assert job.wait(15) == 130, job.describe()
    assert job.out == ""
    job.assert_nothing_left()


def test_a_stopped_agent_that_is_killed_is_named_and_cleaned_up(
    write: Write, launch: Launch
) -> None:
    script = write(
        "train.py", "import os, time\nopen('up' + os.environ['RANK'], 'w')\ntime.sleep(60)\n"
    )
    job = launch(*TWO, script)
    job.wait_for_files("up0", "up1")
    os.kill(job.agent().pid, signal.SIGTERM)
    assert job.wait(20) == 69, job.describe()
    assert "SIGTERM" in job.err
    job.assert_nothing_left()


def test_a_port_range_is_kept_to(write: Write, launch: Launch) -> None:
    script = write("train.py", "import os\nprint(os.environ['MASTER_PORT'])\n")
    job = launch(*TWO, "--port-range", "24100:24110", script)
    assert job.wait() == 0, job.describe()
    assert all(24100 <= int(port) <= 24110 for port in said(job))


def test_a_job_starts_and_ends_in_little_more_than_its_interpreters(
    write: Write, launch: Launch
) -> None:
    script = write("train.py", "print('here')\n")
    for _ in range(3):
        job = launch("--nproc-per-node", "8", script)
        assert job.wait() == 0
        if job.seconds < 5.0:  # a guard against waits; the benchmark knows the real number
            return
    raise AssertionError("three times in a row not within 5 s")


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_a_worker_that_closes_its_output_early_is_no_failure(
    write: Write, launch: Launch, stream: str
) -> None:
    number = {"stdout": 1, "stderr": 2}[stream]
    script = write("train.py", f"import os, time\nos.close({number})\ntime.sleep(0.2)\n")
    job = launch("--nproc-per-node", "1", script)
    assert job.wait() == 0, job.describe()
    assert time.monotonic() - job.started < 30


def test_the_config_file_is_the_workers_too(write: Write, launch: Launch, tmp_path: Path) -> None:
    write("settings.toml", "[checkpoint]\nkeep_last_n = 2\n")
    script = write(
        "w.py",
        "from runtime.config import read_config; print(read_config().checkpoint.keep_last_n)",
    )
    job = launch("--config", tmp_path / "settings.toml", "--workdir", "/", script)
    assert job.wait() == 0, job.describe()
    assert said(job) == ["2"]


def test_a_wrong_setting_starts_nothing(write: Write, launch: Launch) -> None:
    config = write("settings.toml", "[coordinator]\nheartbeat = 2\n")
    job = launch("--config", config, write("w.py", "print('ran')"))
    assert job.wait() == 2
    assert "[coordinator] heartbeat: unknown key" in job.err
    assert not job.out


RECORDS = """
import logging, sys
logging.getLogger("runtime.mine").info("told by %s", "runtime")
logging.getLogger("theirs").warning("told by the user")
print(logging.getLogger().handlers, file=sys.stdout)
"""


def test_runtime_log_sets_levels_in_workers_and_leaves_the_root_logger_alone(
    write: Write, launch: Launch
) -> None:
    job = launch("-x", "RUNTIME_LOG=error,mine=info", write("w.py", RECORDS))
    assert job.wait() == 0, job.describe()
    assert "info runtime.mine: told by runtime" in job.err
    assert "told by the user" in job.err
    assert said(job) == ["[]"]


def test_a_wrong_level_of_a_worker_is_named(write: Write, launch: Launch) -> None:
    job = launch("-x", "RUNTIME_LOG=loud", write("w.py", "print('ran')"))
    assert job.wait() == 2
    assert "RUNTIME_LOG='loud'" in job.err
    assert not job.out


@pytest.mark.parametrize(("flag", "shown"), [("-v", True), ("-q", False)])
def test_verbosity_adds_what_the_agent_does_and_quiet_leaves_progress_out(
    write: Write, launch: Launch, flag: str, shown: bool
) -> None:
    script = write(
        "w.py", "import os, sys; sys.exit(os.environ['TORCHELASTIC_RESTART_COUNT'] == '0')"
    )
    job = launch(flag, "--max-restarts", "1", script)
    assert job.wait() == 0, job.describe()
    assert ("default-0 runs as process" in job.err) is shown
    assert ("restarting default-0" in job.err) is shown


def test_an_interrupt_while_the_launcher_still_imports_is_one_line(write: Write) -> None:
    command = [sys.executable, "-c", IMPORTING, str(write("w.py", "print('ran')"))]
    done = subprocess.run(command, capture_output=True, text=True, timeout=50)
    assert (done.returncode, done.stdout, done.stderr) == (
        -signal.SIGINT,
        "",
        "runtime: stopped by Ctrl-C before the job had begun\n",
    )


IMPORTING = """
import os, runpy, signal, sys

class Interrupt:
    def find_spec(self, name, path, target=None):
        if name.startswith("runtime.launcher"):
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, Interrupt())
sys.argv = ["launch", sys.argv[1]]
runpy.run_module("runtime.launch", run_name="__main__", alter_sys=True)
"""
