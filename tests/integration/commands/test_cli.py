"""`python -m runtime` from another terminal: jobs that run by themselves, seen, read and ended."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from runtime import TrainingOrchestrator
from tests.support.job import Job
from tests.support.terminal import STEPS, Terminal

STUBBORN = """
import signal, time
signal.signal(signal.SIGTERM, signal.SIG_IGN)
print("deaf", flush=True)
time.sleep(600)
"""


@pytest.fixture
def detached(launch: Callable[..., Job], write: Callable[[str, str], Path]) -> Callable[..., Job]:
    """A job that was started with `--detach`, when its launcher has gone."""

    def detached(program: str = STEPS, *options: str, **env: str) -> Job:
        job = launch("--detach", "--nproc-per-node", "2", *options, write("t.py", program), env=env)
        assert job.wait() == 0, job.describe()
        return job

    return detached


def end(job: Job) -> None:
    (job.cwd / "enough").touch()


def test_a_detached_job_is_seen_read_to_its_end_and_remembered(
    detached: Callable[..., Job],
) -> None:
    job = detached()
    job_id = job.out.strip()
    assert f"python -m runtime stop {job_id}" in job.err
    here = Terminal(job)
    status = here.json("status")
    assert (status["job_id"], status["stage"], status["exit_code"]) == (job_id, "running", None)
    workers = status["roles"]["default"]
    assert [(w["name"], w["state"]) for w in workers] == [
        ("default-0", "running"),
        ("default-1", "running"),
    ]
    # `wait` saw the end of the launcher's pipes: nobody has them any more. Nor its terminal.
    assert all(process.session != os.getsid(0) for process in job.processes())
    alive = {process.pid for process in job.processes()}
    assert {w["pid"] for w in workers} | {status["hosts"][0]["pid"]} <= alive
    while [worker["step"] for worker in here.json("status")["roles"]["default"]] != [7, 7]:
        time.sleep(0.1)  # a heartbeat brings it
    follower = here.start("logs", "-f")
    time.sleep(0.7)
    end(job)
    out, err = follower.communicate(timeout=20)
    assert (follower.returncode, err) == (0, "")
    assert sorted(out.splitlines()) == [
        f"[default {rank}] {text}"
        for rank in (0, 1)
        for text in (f"begins {rank}", f"ends {rank}", "warns")
    ]
    job.assert_nothing_left()
    ended = here.json("status", job_id[:-2])
    assert (ended["stage"], ended["exit_code"]) == ("finished", 0)
    assert here.run("logs", "-n", "1", "--rank", "1", "--stdout")[1] == "[default 1] ends 1\n"
    assert [(j["job_id"], j["stage"]) for j in here.json("list")] == [(job_id, "finished")]


def test_a_failed_job_says_how_it_ended(detached: Callable[..., Job]) -> None:
    job = detached(STEPS, CODE="7")
    here = Terminal(job)
    watch = here.start("status", "--watch", "--json")
    assert watch.stdout is not None
    assert json.loads(watch.stdout.readline())["stage"] == "running"
    end(job)
    out, _ = watch.communicate(timeout=20)
    assert watch.returncode == 0
    assert json.loads(out.splitlines()[-1])["stage"] == "failed"
    code, out, _ = here.run("status")
    assert code == 0
    assert "exit code  7\n" in out
    assert "cause      exit code 7\n" in out
    job.assert_nothing_left()


def test_stop_ends_the_job_and_says_that_nothing_is_left(detached: Callable[..., Job]) -> None:
    job = detached()
    here = Terminal(job)
    both = [here.start("stop"), here.start("stop")]
    said = [process.communicate(timeout=20) for process in both]
    assert [process.returncode for process in both] == [0, 0], said
    assert any("nothing of it is left on localhost" in out for out, _ in said)
    assert job.processes() == []
    job.assert_nothing_left(0.5)
    assert here.json("status")["reason"] == "stopped by `python -m runtime stop`"
    code, _, err = here.run("stop")
    assert (code, "has ended before" in err) == (0, True)


def test_a_job_that_does_not_stop_is_named_and_then_killed(detached: Callable[..., Job]) -> None:
    job = detached(STUBBORN, "--shutdown-timeout", "30")
    here = Terminal(job)
    patient = here.start("stop")
    assert patient.stderr is not None
    first_line = patient.stderr.readline()
    assert "stopping job" in first_line
    assert "workers are killed after 30 s (its --shutdown-timeout)" in first_line
    assert patient.stderr.readline() == "runtime: waiting for 2 ranks: default-0, default-1\n"
    code, out, err = here.run("stop", "--force")
    assert (code, "nothing of it is left" in out) == (0, True), err
    patient.communicate(timeout=10)
    assert patient.returncode == 0
    job.assert_nothing_left(0.5)


def test_ctrl_c_while_it_starts_stops_a_job_that_was_to_be_detached(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    absent = "import time; time.sleep(600)"
    job = launch("--detach", "--preload", "slow", write("t.py", absent), terminal=True)
    write("slow.py", "import time; open('loading', 'w').close(); time.sleep(600)")
    job.wait_for_files("loading")
    job.press_ctrl_c()
    assert job.wait() == 130, job.describe()
    job.assert_nothing_left()


def test_logs_go_on_over_restarts_and_a_killed_reader_costs_nothing(
    detached: Callable[..., Job],
) -> None:
    program = """
    import os, sys, time
    attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
    print("attempt", attempt, "rank", os.environ["RANK"], flush=True)
    while not os.path.exists("go" + attempt):
        time.sleep(0.02)
    sys.exit(3 if attempt == "0" else 0)
    """
    job = detached(program, "--max-restarts", "1")
    here = Terminal(job)
    killed, reader = here.start("logs", "-f"), here.start("logs", "-f", "--json")
    time.sleep(1.0)
    killed.kill()
    killed.communicate()
    (job.cwd / "go0").touch()
    until = time.monotonic() + 15
    while here.json("status")["restarts"] != 1:
        assert time.monotonic() < until
    (job.cwd / "go1").touch()
    started = time.monotonic()
    out, _ = reader.communicate(timeout=20)
    assert time.monotonic() - started < 15.0
    lines = [json.loads(line) for line in out.splitlines()]
    assert sorted((line["attempt"], line["line"]) for line in lines) == [
        (attempt, f"attempt {attempt} rank {rank}") for attempt in (0, 1) for rank in (0, 1)
    ]
    job.assert_nothing_left()


def test_an_attached_job_is_seen_and_stopped_from_another_terminal(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    job = launch(write("t.py", STEPS))
    job.wait_for_text("begins 0")
    here = Terminal(job)
    assert here.json("status")["stage"] == "running"
    assert here.run("stop")[0] == 0
    assert job.wait() == 143
    assert "stopped by `python -m runtime stop`" in job.err
    job.assert_nothing_left()


def test_an_agent_that_hangs_is_named_and_killed_and_one_that_was_killed_is_missed(
    detached: Callable[..., Job],
) -> None:
    job = detached()
    here = Terminal(job)
    agent = here.json("status")["hosts"][0]["pid"]
    os.kill(agent, signal.SIGSTOP)
    started = time.monotonic()
    code, out, err = here.run("stop", "--force")
    assert "the agent of localhost does not answer" in err
    assert (code, "nothing of it is left" in out) == (0, True), err
    assert time.monotonic() - started < 15.0
    job.assert_nothing_left(0.5)
    assert here.json("status")["reason"] == "stopped by `python -m runtime stop`"

    job = detached()
    here = Terminal(job)
    os.kill(here.json("status")["hosts"][0]["pid"], signal.SIGKILL)
    job.assert_nothing_left()
    code, out, _ = here.run("status")
    assert (code, ": lost" in out) == (1, True), out
    assert here.run("stop")[0] == 1
    assert "lost" in here.run("list")[1]


async def test_the_coordinator_serves_until_sigterm(tmp_path, monkeypatch):
    key_file = tmp_path / "coordinator.key"
    monkeypatch.setenv("COORDINATOR_KEY_FILE", str(key_file))
    command = [sys.executable, "-m", "runtime", "coordinator", "--address", "127.0.0.1:0"]
    coordinator = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    try:
        line = (await coordinator.stdout.readline()).decode()
        address, path = re.fullmatch(r".* listens at (\S+); .* its key, (.*)\n", line).groups()
        assert path == str(key_file)
        monkeypatch.setenv("COORDINATOR_URL", address)
        worker = TrainingOrchestrator("a", None, 1, 0)
        await worker.register_worker("127.0.0.1", 80, gpu_count=0)
        await worker.deregister()
    finally:
        coordinator.terminate()
        code = await coordinator.wait()
    assert code == 0
