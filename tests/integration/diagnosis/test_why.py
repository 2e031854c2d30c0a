"""`peer-runtime why` with real jobs, and the events and curves that they leave."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from runtime.launcher.admin import job_client
from runtime.status import jobs
from tests.support.job import Job
from tests.support.terminal import Terminal

DIVERGES_AND_CRASHES = """\
import json, os, signal
import runtime, torch

worker = runtime.current_worker()
me = worker.actor_info

def parse(text):
    return json.loads(text)

first_step = 30 * me.restart_count
for step in range(first_step, first_step + 50):
    loss = torch.tensor(float("nan") if step >= 42 and not me.restart_count else 1.0 + first_step)
    worker.report(step, loss=loss.bfloat16().requires_grad_())
    if step % 20 == 0:
        worker.report(accuracy=step)
runtime.barrier("all have reported")
if me.rank == 1 and not me.restart_count:
    os.kill(os.getpid(), signal.SIGKILL)
if me.rank == 1:
    parse("no JSON")
worker.stop_event.wait()
"""

DIES_AFTER_NAN = """\
import os, runtime
runtime.current_worker().report(3, **{"loss\\x1b[2J": float("nan")})
os._exit(7)
"""

SPENDS_ITS_TIME = """\
import glob, threading, time
import runtime
from runtime.checkpoint import CheckpointManager
from runtime.status.history.time_records import read_times

class Generator:
    def setup(self):
        self.released = threading.Event()

    @runtime.rpc
    async def release(self):
        self.released.set()

    @runtime.rpc
    def generate(self):
        while not self.released.is_set():
            time.sleep(0.1)

class SlowState:
    def state_dict(self):
        return {"a": 1}

    def load_state_dict(self, state):
        stay_until_counted(("trainer", "wait", "the restore of a checkpoint"))

def stay_until_counted(*uses):
    while True:
        time.sleep(0.2)
        for path in glob.glob("logs/*/history/*.times.msgpack"):
            times = read_times(open(path, "rb").read(), with_runs=False)
            seen = {(each.role, *use[:2]) for each in times.processes for use in each.seconds}
            if seen >= set(uses):
                return

def train():
    worker = runtime.current_worker()
    generator = runtime.RoleGroup("generator")
    worker.report(1)
    with worker.phase("evaluation"):
        stay_until_counted(("trainer", "phase", "evaluation"), ("generator", "idle", ""))

    thread = threading.Thread(target=stay_until_counted, args=[("trainer", "wait", "its threads")])
    thread.start()
    thread.join()
    threading.Thread(target=lambda: {}["label"], name="prefetch").start()
    event = "trainer-0 has lost its thread prefetch to KeyError"
    while not any(event in open(path).read() for path in glob.glob("logs/*/history/*.jsonl")):
        time.sleep(0.2)

    def release():
        stay_until_counted(("trainer", "wait", "generator.generate()"), ("generator", "work", ""))
        generator.call("release").result()

    threading.Thread(target=release).start()
    generator.call("generate").result()

    manager = CheckpointManager("checkpoints")
    manager.save({"slow": SlowState(), "step": 1}, 1)
    manager.restore({"slow": SlowState()})
"""

TWO_ROLES = """\
[roles.generator]
entry = "roles:Generator"
driver = false

[roles.trainer]
entry = "roles:train"
"""

WAITS_FOR_RANK_1 = """\
import os, time
import runtime

def load_batch(step):
    while step in (5, 10) and os.environ["RANK"] == "1" and not os.path.exists(f"go{step}"):
        time.sleep(0.1 if step == 5 else 600)

for step in range(20):
    load_batch(step)
    runtime.barrier("step")
    runtime.current_worker().report(step)
"""


def test_a_hang_is_explained_while_it_lasts_and_after_the_job_was_stopped(
    launch: Callable[..., Job], write: Callable[[str, str], Path]
) -> None:
    job = launch("--nproc-per-node", "3", "--hang-timeout", "1", write("t.py", WAITS_FOR_RANK_1))
    terminal = Terminal(job)

    def list_kinds() -> list[str]:
        time.sleep(1)  # Each look starts a process.
        return [event["kind"] for event in terminal.json("why")["events"]]

    job.wait_for_text("load_batch")
    (job.cwd / "go5").touch()
    job.wait_until(lambda: list_kinds()[-2:] == ["moving again", "verdict"], "a second hang", 90)
    running = terminal.json("why")
    job.signal(signal.SIGINT)
    assert job.wait() == 130
    ended = terminal.json("why")

    assert (running["stage"], ended["exit_code"]) == ("running", 130)
    for document in (running, ended):
        [culprit] = document["culprits"]
        assert (document["verdict"], culprit["worker"], culprit["line"]) == ("hang", "default-1", 6)
        waits = {wait["worker"]: (wait["kind"], wait["on"]) for wait in document["waits"]}
        assert waits == dict.fromkeys(["default-0", "default-2"], ("barrier", ["default-1"]))
        assert not any("shares_on_with" in wait for wait in document["waits"])
    _, out, _ = terminal.run("why")
    for words in ("t.py:6 in load_batch", "ended in this state: stopped by", "moving again after"):
        assert words in out


def test_a_failed_job_is_explained_with_its_line_its_nan_and_its_restart(
    launch: Callable[..., Job], write: Callable[[str, str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    script = write("t.py", DIVERGES_AND_CRASHES)
    job = launch("--nproc-per-node", "2", "--max-restarts", "1", script)
    assert job.wait(120) == 1, job.describe()
    assert job.err.count("became NaN") == 1, job.describe()
    assert "loss became NaN at step 42 in default-[0-1]" in job.err

    terminal = Terminal(job)
    document = terminal.json("why")
    assert (document["verdict"], document["stage"], document["exit_code"]) == (
        "failed",
        "failed",
        1,
    )
    [culprit] = document["culprits"]
    place = (culprit["worker"], culprit["file"], culprit["line"], culprit["function"])
    assert place == ("default-1", str(script), 8, "parse")
    assert [(nan["step"], nan["value"]) for nan in document["non_finite"]] == [(42, "nan")] * 2
    kinds = [event["kind"] for event in document["events"]]
    assert [kinds.count(kind) for kind in ("start", "restart", "end", "gap")] == [4, 1, 1, 0]

    [role] = document["time"]["roles"]
    assert (role["role"], role["restarts"], document["time"]["problems"]) == ("default", 1, [])
    assert "start" in [share["kind"] for share in role["shares"]]

    code, out, _ = terminal.run("why", "--timeline", str(job.cwd / "trace.json"))
    assert code == 0
    trace = json.loads((job.cwd / "trace.json").read_text())["traceEvents"]
    starts = [event for event in trace if event["name"] == "startup"]
    assert len({(event["tid"], event["args"]["incarnation"]) for event in starts}) == 4
    for words in (
        "% startup",
        "failed after 1 restart",
        "t.py:8 in parse    return json.loads(text)",
        "loss became NaN at step 42 in default-[0-1]",
        "default-1 failed (SIGKILL): restarting all 2",
    ):
        assert words in out

    monkeypatch.setenv("HOME", str(job.home))
    [record] = jobs.find_matching(None)
    found = asyncio.run(job_client.fetch_metrics(record))
    curves = {curve.metric: curve for curve in found.curves if curve.worker == "default-1"}
    assert curves["loss"].steps == list(range(80))
    assert curves["loss"].values == [1.0] * 30 + [31.0] * 50
    assert curves["accuracy"].steps == curves["accuracy"].values == [0, 20, 40, 60]

    # Without its event log, as a job of an earlier version is, it still has its outcome.
    shutil.rmtree(Path(record.log_dir, "history"))
    code, out, _ = terminal.run("why")
    assert (code, "t.py:8 in parse" in out, "cannot be read" in out) == (0, True, True), out


def test_the_last_screen_of_a_long_job_says_where_the_time_went(tmp_path: Path) -> None:
    (tmp_path / "roles.py").write_text(SPENDS_ITS_TIME)
    (tmp_path / "job.toml").write_text(TWO_ROLES)
    launch_as_long_job = (
        "import runpy; from runtime.launcher.display import terminal; "
        "terminal._LONG_JOB_S = 0; "
        "runpy.run_module('runtime.launch', run_name='__main__')"
    )
    result = subprocess.run(
        [sys.executable, "-c", launch_as_long_job, "--log-dir", "logs", "--job", "job.toml"],
        cwd=tmp_path,
        env=os.environ | {"HOME": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=100,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    _, _, shares = result.stderr.partition("runtime: where the time went")
    for words in ("% idle", "% evaluation", "% waiting for generator.generate()"):
        assert words in shares, result.stderr


def test_the_last_report_outlives_its_worker_and_is_not_taken_for_a_later_jobs(
    launch: Callable[..., Job], write: Callable[[str, str], Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    job = launch("--job-id", "same", write("t.py", DIES_AFTER_NAN))
    assert job.wait() == 7, job.describe()
    assert "loss\\x1b[2J became NaN at step 3 in default-0" in job.err
    terminal = Terminal(job)
    [culprit] = terminal.json("why")["culprits"]
    assert (culprit["state"], Path(culprit["file"]).name, culprit["line"]) == ("exited", "t.py", 3)
    monkeypatch.setenv("HOME", str(job.home))
    [curve] = asyncio.run(job_client.fetch_metrics(jobs.read("same"))).curves
    assert curve.steps == [3]
    assert math.isnan(curve.values[0])

    again = launch("--job-id", "same", write("good.py", "pass"), env={"HOME": str(job.home)})
    assert again.wait() == 0, again.describe()
    document = json.loads(terminal.run("why", "same", "--json")[1])
    assert (document["verdict"], document["culprits"], document["non_finite"]) == ("none", [], [])
    assert [event["kind"] for event in document["events"]] == ["start", "exit", "end"]
