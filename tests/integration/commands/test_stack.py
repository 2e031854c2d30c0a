"""`peer-runtime stack` and the looks behind it, at real workers in every state."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import site
import sys
import time
import venv
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from runtime.diagnosis.look_packing import unpack_look
from runtime.diagnosis.looks import JobLook, WorkerActivity
from runtime.launcher.admin import job_client
from runtime.launcher.admin.admin_client import connect_admin
from runtime.status.messages import LookRequest
from tests.support.job import Job
from tests.support.terminal import Terminal

LOOK_COUNT = int(os.environ.get("RUNTIME_TEST_LOOKS", "100"))
"""How often the busy worker is looked at, in each of the two ways."""

STUCK = """
import os, re, signal, subprocess, sys, threading, time

def load_batch():
    time.sleep(600)

def grade():
    re.match(r"(a+)+$", "a" * 80 + "b")

def grade_beside():
    threading.Thread(target=grade, name="grader", daemon=True).start()
    time.sleep(600)

def pause():
    os.kill(os.getpid(), signal.SIGSTOP)

def start_children():
    subprocess.Popen(["sleep", "600"])
    if os.fork() == 0:
        load_batch()
    time.sleep(600)

os.nice(5)  # The two ranks that compute must not starve the test.
work = [load_batch, grade, load_batch, grade_beside, pause, start_children, load_batch]
work[int(os.environ["RANK"])]()
"""

BUSY = """
import os, sys, threading

def descend(depth):
    if depth:
        return eval("descend(depth - 1)") if depth % 7 == 0 else descend(depth - 1)
    return [number for number in range(5)]

def spin():
    while True:
        descend(300)

sys.setswitchinterval(0.0002)
for _ in range(2):
    threading.Thread(target=spin, daemon=True).start()
print("busy as", os.getpid(), flush=True)
while not os.path.exists("enough"):
    thread = threading.Thread(target=descend, args=(50,))
    thread.start()
    thread.join()
"""

Launch = Callable[..., Job]
Write = Callable[[str, str], Path]


@pytest.fixture
def without_py_spy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run jobs with a Python that has the same packages, but no programs beside it."""
    folder = tmp_path / "environment"
    venv.create(folder, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "outer.pth").write_text("\n".join(site.getsitepackages()))
    monkeypatch.setattr(sys, "executable", str(folder / "bin" / "python"))
    monkeypatch.setenv("PATH", os.defpath)


def list_user_functions(process: dict[str, Any], **wanted: bool) -> list[str]:
    """Return the user's functions in those stacks of a process that have the `wanted` fields."""
    stacks = [stack for stack in process["stacks"] if wanted.items() <= stack.items()]
    return [frame["function"] for stack in stacks for frame in stack["frames"] if frame["is_user"]]


def wait_for_stacks(job: Job, is_complete: Callable[[list[Any]], object]) -> list[Any]:
    """Run `stack --json` until its workers are complete, which a busy machine may delay."""
    workers: list[Any] = []

    def look() -> object:
        _, out, _ = Terminal(job).run("stack", "--json")
        workers[:] = json.loads(out)["workers"] if out else []
        return workers and is_complete(workers)

    try:
        job.wait_until(look, "the stacks were complete", timeout=40)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{workers}") from None
    return workers


def wait_for_screen(job: Job, texts: list[str], *options: str) -> str:
    """Run `stack` until it prints all `texts`, and return that screen."""
    screens = []

    def look() -> bool:
        screens.append(Terminal(job).run("stack", *options)[1])
        return all(text in screens[-1] for text in texts)

    try:
        job.wait_until(look, f"{texts} were shown", timeout=20)
    except AssertionError as error:
        raise AssertionError(f"{error}\n{screens[-1]}") from None
    return screens[-1]


def are_all_stuck(workers: list[Any]) -> bool:
    """Return whether a look shows all ranks of `STUCK` in their final states."""
    return (
        len(workers) == 7
        and all(list_user_functions(workers[rank])[:1] == ["load_batch"] for rank in (0, 2, 6))
        and all("grade" in list_user_functions(workers[rank], holds_gil=True) for rank in (1, 3))
        and workers[4]["state"] == "stopped"
        and len(workers[5]["children"]) == 2
    )


@pytest.mark.timeout(120)
def test_py_spy_shows_workers_that_cannot_answer_and_children(launch: Launch, write: Write) -> None:
    job = launch("--nproc-per-node", "7", write("train.py", STUCK))

    def is_complete(workers: list[Any]) -> bool:
        if not are_all_stuck(workers):
            return False
        has_child_stack = any(child["stacks"] for child in workers[5]["children"])
        return has_child_stack and all(workers[n]["stack_source"] == "py-spy" for n in (1, 3, 4))

    workers = wait_for_stacks(job, is_complete)
    assert list_user_functions(workers[1], is_main=True) == ["grade", "<module>"]
    assert list_user_functions(workers[3], is_main=True) == ["grade_beside", "<module>"]
    assert list_user_functions(workers[4]) == ["pause", "<module>"]
    assert list_user_functions(workers[4], holds_gil=True) == []
    sleep, fork = sorted(workers[5]["children"], key=lambda child: child["pid"])
    assert (sleep["name"], sleep["stack_problem"]) == ("sleep", "it is not a Python program")
    assert fork["name"] == "fork"
    assert list_user_functions(fork) == ["load_batch", "start_children", "<module>"]

    folded = "default-[0,2,6] (3 workers): "
    gil = "  thread grader, holds the GIL\n    train.py:7 in grade    re.match("
    screen = wait_for_screen(job, [folded, gil, "train.py:4 in load_batch    time.sleep(600)"])
    assert screen.index(gil) < screen.index(folded) < screen.index("child of default-5")
    assert "runpy" not in screen

    one_worker = wait_for_screen(job, ["worker/main.py"], "--worker", "default-2", "--full")
    assert one_worker.startswith(f"default-2 on {workers[2]['host']}, pid {workers[2]['pid']}: ")
    assert "default-0" not in one_worker

    terminal = Terminal(job)
    code, out, err = terminal.run("stack", "--worker", "default-7")
    assert (code, out) == (1, "")
    assert "has no worker 'default-7'; name one of default-[0-6], as in --worker default-0" in err

    still_running = {process.pid for process in job.processes()}
    assert {worker["pid"] for worker in workers} <= still_running
    assert terminal.run("stop", "--force")[0] == 0
    job.wait()
    code, out, err = terminal.run("stack")
    assert (code, out) == (1, "")
    assert "has ended, so it has no stacks" in err
    job.assert_nothing_left()


@pytest.mark.timeout(120)
@pytest.mark.usefixtures("without_py_spy")
def test_a_signal_shows_who_holds_the_gil_without_py_spy(
    launch: Launch, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = launch("--nproc-per-node", "7", write("träin.py", STUCK))
    workers = wait_for_stacks(job, are_all_stuck)
    assert [workers[rank]["stack_source"] for rank in (0, 1, 3, 4)] == [
        "watcher",
        "signal",
        "signal",
        "none",
    ]
    assert list_user_functions(workers[3], holds_gil=True) == ["grade"]
    (grading,) = [stack for stack in workers[1]["stacks"] if stack["holds_gil"]]
    assert grading["is_main"]
    frame = next(frame for frame in grading["frames"] if frame["is_user"])
    assert (Path(frame["file"]).name, frame["line"]) == ("träin.py", 7)
    assert frame["code"].startswith("re.match(")
    fork = max(workers[5]["children"], key=lambda child: child["pid"])
    for process in (workers[4], fork):
        assert "pip install 'peer-runtime[debug]'" in process["stack_problem"]
    # A signal that waited for the stopped rank would cut its next sleep short.
    assert "SigPnd:\t0000000000000000" in Path(f"/proc/{workers[4]['pid']}/status").read_text()

    async def look_often_at_once() -> list[JobLook]:
        record = await job_client.find_job(None)
        quick_look = await job_client.fetch_look(record, children=False, watchers_only=True)
        assert [quick_look.workers[rank].stack_source for rank in (1, 3, 4)] == ["none"] * 3
        assert not quick_look.workers[5].children
        looks = [job_client.fetch_look(record, ["default-3"]) for _ in range(8)]
        return await asyncio.gather(*looks)

    monkeypatch.setenv("HOME", str(job.home))
    innermost_functions = set()
    for look in asyncio.run(look_often_at_once()):
        for stack in look.workers[0].state.stacks:
            user_functions = [frame.function for frame in stack.frames if frame.is_user]
            innermost_functions |= {(stack.is_main, name) for name in user_functions[:1]}
    assert (False, "grade") in innermost_functions
    assert innermost_functions <= {(False, "grade"), (True, "grade_beside")}


def test_a_program_without_a_watcher_is_seen_from_outside(launch: Launch, write: Write) -> None:
    write("train.py", STUCK)
    script = write("run.sh", f"#!/bin/sh\n{sys.executable} -I train.py\nexit 1\n")
    script.chmod(0o755)
    job = launch("--no-python", script)
    texts = ["no stack: it is not a Python program", "train.py:4 in load_batch    time.sleep(600)"]
    assert wait_for_screen(job, texts).startswith("default-0 on ")


def test_a_suspended_job_does_not_seem_idle(
    launch: Launch, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = """
import time
from runtime import current_worker
current_worker().report(step=3)
print("reported", flush=True)
time.sleep(600)
"""
    job = launch(write("train.py", program))
    job.wait_for_text("reported")
    monkeypatch.setenv("HOME", str(job.home))

    async def fetch_activity() -> WorkerActivity:
        look = await job_client.fetch_look(await job_client.find_job(None), watchers_only=True)
        return look.workers[0].activity

    started = time.monotonic()
    before = asyncio.run(fetch_activity())
    assert (before.step, before.progress_count) == (3, 1)
    assert before.memory_bytes > 1_000_000
    assert before.output_age_s is not None
    pids = [process.pid for process in job.processes()]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    suspended_s = 3.5
    time.sleep(suspended_s)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    after = asyncio.run(fetch_activity())
    assert before.idle_s is not None
    assert after.idle_s is not None
    elapsed_s = time.monotonic() - started
    uncounted_s = elapsed_s - (after.idle_s - before.idle_s)
    # This is about zero if the suspension counts as idle time, and about its length if not.
    assert uncounted_s > suspended_s / 2


@pytest.mark.timeout(60 + LOOK_COUNT // 2)
def test_no_look_kills_a_busy_worker(
    launch: Launch, write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = launch(write("busy.py", BUSY))
    job.wait_until(lambda: re.search(r"busy as \d+\n", job.out), "the worker was busy")
    monkeypatch.setenv("HOME", str(job.home))

    async def ask_watcher() -> None:
        record = await job_client.find_job(None)
        request = LookRequest(children=False, watchers_only=True)
        answers = 0
        async with connect_admin(record.hosts[0]) as admin:
            while answers < LOOK_COUNT:
                packed = await admin.ask_agent(request)
                assert packed is not None, job.describe()
                answers += any(worker.state.stacks for worker in unpack_look(packed).workers)

    asyncio.run(ask_watcher())
    (job.cwd / "enough").touch()
    assert job.wait() == 0, job.describe()
