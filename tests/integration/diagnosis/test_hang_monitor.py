"""The verdict that comes unasked in real jobs, and what `--on-hang` makes of it."""

from __future__ import annotations

import json
import os
import signal
import time

import psutil
import pytest

from tests.support.job import ROOT

pytestmark = pytest.mark.timeout(180)

TRAIN = ROOT / "tests/support/hang_program.py"
CULPRIT_LINE = "hang_program.py:14 in load_batch"


def test_each_hang_gets_one_box_and_explains_the_death_of_a_rank_that_gives_up(launch, tmp_path):
    job = launch("-n", "2", "--hang-timeout", "2", TRAIN)
    job.wait_for_text("the job is left running", timeout=60)
    assert "waited for  default-1 on localhost" in job.err
    assert CULPRIT_LINE in job.err

    (pipe,) = tmp_path.glob("pipe-*")
    pipe.write_text("a batch")
    job.wait_for_text("the job is left running", count=2, timeout=60)
    assert job.err.count("moving again after") == 1
    assert job.err.count("no progress for") == 2

    # NCCL's watchdog does this when a collective times out.
    (waiting,) = [each for each in job.processes() if "default-0" in each.command]
    os.kill(waiting.pid, signal.SIGABRT)
    assert job.wait() == 134
    first, victim = json.loads((job.logs / "latest/outcome.json").read_text())["failures"]
    assert (first["name"], first["cause"]) == ("default-1", "hung"), job.describe()
    assert CULPRIT_LINE in first["evidence"]
    assert (victim["name"], victim["victim_of"]) == ("default-0", "default-1")
    job.assert_nothing_left()


def test_a_hung_rank_is_restarted_until_it_hangs_alike_for_the_third_time(launch):
    options = ("--hang-timeout", "1", "--on-hang", "restart", "--max-restarts", "9")
    job = launch("-n", "2", *options, TRAIN)
    assert job.wait(120) == 137
    assert job.err.count("default-1 is killed (--on-hang restart)") == 3, job.describe()
    assert job.err.count("default-1 failed (hung; no progress for") == 2
    assert "default-1 hung in the same line at step 2 in 3 attempts running" in job.err
    assert "cause      hung; no progress for" in job.err


def test_a_job_is_looked_at_before_its_timeout_ends_it(launch, write):
    job = launch("--timeout", "5", write("train.py", "import time\ntime.sleep(600)\n"))
    assert job.wait(60) == 124
    assert "the job is stopped, since its --timeout is over" in job.err
    assert "default-0" in job.err


GROUP = """
    import time
    from runtime import VirtualCluster, WorkerBuilder, WorkerGroup

    class Grader:
        def score(self, seconds):
            time.sleep(seconds)

    if __name__ == "__main__":
        options = {"on_hang": "fail", "shutdown_timeout": 1}
        cluster = VirtualCluster([1], use_gpus=False, launch_options=options)
        group = WorkerGroup(cluster, WorkerBuilder(Grader), name_prefix="grader")
        group.run_all_workers_single_data("score", 0)
        time.sleep(5)  # The group is idle, which is no hang.
        group.run_all_workers_single_data("score", 0.5)
        print("the idle group has survived", flush=True)
        group.run_all_workers_single_data("score", 600)
"""


def test_a_worker_group_may_idle_but_not_hang(write, shell):
    output = shell(f"RUNTIME_HANG_TIMEOUT=2 python {write('grade.py', GROUP)}", code=1, timeout=120)
    before, after = output.split("the idle group has survived")
    assert "no progress" not in before
    assert "in score    time.sleep(seconds)" in after
    assert "the job is stopped, with exit code 124 (--on-hang fail)" in after


ENGINE_JOB = """
    [roles.trainer]
    entry = "roles:train"

    [roles.engine]
    entry = "roles:Engine"
    driver = false
"""
ENGINE_ROLES = """
    import time
    import runtime
    from runtime.base import waits

    class Engine:
        @runtime.rpc
        def generate(self):
            waits.progress.items_moved += 1  # An update of weights does this.

    def train():
        runtime.RoleGroup("engine").call("generate").result()
        for step in range(50):
            runtime.current_worker().report(step=step)
            time.sleep(0.1)
        time.sleep(600)
"""


def test_an_idle_engine_is_not_blamed_for_having_fetched_weights(launch, write):
    write("roles.py", ENGINE_ROLES)
    job = launch("--job", write("job.toml", ENGINE_JOB), "--hang-timeout", "2")
    job.wait_for_text("in train    time.sleep(600)", timeout=120)
    assert "engine-0 has been at the same work" not in job.err


HEALTHY_JOB = """
    [roles.trainer]
    entry = "trainer.py"
    total = 2

    [roles.watcher]
    entry = "watcher.py"

    [roles.early]
    entry = "early.py"
"""
TRAINER = """
    import os, time
    import runtime

    worker = runtime.current_worker()
    is_first = worker.actor_info.rank == 0

    def do_step(step):
        runtime.barrier("step", role="trainer")
        worker.report(step=step)
        time.sleep(0.05)

    time.sleep(6 * is_first)  # The first step is slow.
    do_step(1)
    if is_first:
        with worker.phase("saving"):
            time.sleep(6)
    step = 2
    while not runtime.kv.get("enough", default=None):
        do_step(step)
        step += 1
        if is_first:
            print("step", step, "." * 500_000 * os.path.exists("flood"))
            runtime.kv.put("enough", os.path.exists("enough"))
        runtime.barrier("decided", role="trainer")
    runtime.barrier("the end")
"""
WATCHER = """
    import runtime

    runtime.current_worker().report(step=1)
    runtime.barrier("the end")
"""


def test_a_healthy_job_is_left_alone(launch, write, tmp_path):
    """It starts slowly, saves in a phase, has roles that wait or are done, and gets Ctrl-Z."""
    write("trainer.py", TRAINER)
    write("watcher.py", WATCHER)
    write("early.py", "import runtime\nruntime.current_worker().report(step=1)")
    job_file = write("job.toml", HEALTHY_JOB)
    job = launch("--hang-timeout", "3", "--on-hang", "fail", "--job", job_file)
    job.wait_for_text("step 20 ", timeout=90)

    job.signal(signal.SIGTSTP)
    launcher = psutil.Process(job.pid)
    job.wait_until(lambda: launcher.status() == psutil.STATUS_STOPPED, "the launcher is suspended")
    (tmp_path / "flood").touch()
    time.sleep(7)  # The trainer blocks as it prints.
    (tmp_path / "flood").unlink()
    job.signal(signal.SIGCONT)
    (tmp_path / "enough").touch()
    assert job.wait() == 0, job.describe()
    assert "══" not in job.err
    assert "no progress" not in job.err
