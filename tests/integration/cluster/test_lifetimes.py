"""How long groups and jobs live, and what their end does with work that is not finished."""

import json
import signal
from textwrap import dedent

import pytest

from tests.support.group_script import HEAD

MORE = """
import gc, sys
from runtime.cluster import lifetimes

class Saver(W):
    def pid(self):
        return os.getpid()
    def count(self):
        yield from range(1000)
    def hang(self):
        time.sleep(999)
    async def wait_for(self, path):
        while not os.path.exists(path):
            await asyncio.sleep(0.02)
        return path
    async def fail_after(self, path):
        await self.wait_for(path)
        raise OSError("the disk is full")
    async def save(self, path):
        await asyncio.sleep(0.5)
        open(path, "w").close()

class Service:
    @runtime.rpc
    async def save(self, path):
        await Saver().save(path)
    @runtime.rpc
    async def wait_for(self, path):
        await Saver().wait_for(path)

SERVICE = runtime.JobBuilder().role("s").run(Service).build()

def lives(pid):
    lifetimes.sweep()
    return os.path.exists(f"/proc/{pid}")
"""


@pytest.fixture
def run(write, shell):
    def run(text, code=0, how="python"):
        return shell(f"{how} {write('mine.py', HEAD + MORE + dedent(text))}", code)

    return run


@pytest.fixture
def outcomes(tmp_path):
    """Return a function that gives the name and the exit code of each job that the test has run."""

    def outcomes():
        files = sorted(tmp_path.rglob("outcome.json"), key=lambda path: path.stat().st_mtime_ns)
        records = [json.loads(path.read_text()) for path in files]
        return [(record["job_name"], record["code"]) for record in records]

    return outcomes


def test_a_program_that_stands_still_keeps_its_groups_and_pipelines(run):
    run("""
    import ctypes, signal, subprocess
    from runtime.dataflow import Environment
    from runtime.launcher.admin import admin_client, job_client
    with VirtualCluster([1]) as cluster:
        group = WorkerGroup(cluster, W)
        pipeline = Environment()
        pipeline.from_collection(range(20)).map(lambda n: time.sleep(0.05) or n).sink(str)
        running = pipeline.submit(blocking=False)
        # Shorter than each standstill below, and long enough for an agent on a busy machine.
        admin_client.ANSWER_TIMEOUT_S = 3.0
        job_client._SHORT_WAIT_S = 0.1
        time.sleep(2.1)  # the question with the usual limits ends
        ctypes.PyDLL(None).usleep(3_500_000)  # this keeps the interpreter lock
        with subprocess.Popen(
            f"sleep 3.5; while kill -CONT {os.getpid()} && [ ! -e on ]; do sleep 0.1; done",
            shell=True,
        ):
            os.kill(os.getpid(), signal.SIGSTOP)
            os.mkdir("on")
        assert running.wait().counts["str"]["in"] == 20
        assert group.run_rank_0("echo") == (0,)
    """)


def test_a_group_lives_for_as_long_as_something_can_reach_it(run):
    run("""
    cluster = VirtualCluster([1])
    def make():
        group = WorkerGroup(cluster, Saver)
        return group, group.run_rank_0("pid")

    for take in (
        lambda group: group.workers.options(timeout=60),
        lambda group: group.workers[0],
        lambda group: runtime.create_rpc_proxy(group.name, None, Service),
        lambda group: group.workers.stream("count"),
    ):
        group, pid = make()
        handle = take(group)
        del group
        gc.collect()
        assert lives(pid), handle
        del handle
        gc.collect()
        until(lambda: not os.path.exists(f"/proc/{pid}"))

    group, pid = make()
    pending = group.run_rank_0_async("wait_for", "go")
    del group
    assert lives(pid)
    os.mkdir("go")
    assert pending.result() == "go"
    until(lambda: not os.path.exists(f"/proc/{pid}"))

    # A worker has one of these groups, and the other owns a queue.
    keeper, keeper_pid = make()
    sent, sent_pid = make()
    each(keeper, lambda w, other: setattr(w, "other", other), sent)
    owner, owner_pid = make()
    each(owner, lambda w: setattr(w, "queue", runtime.DataQueue("q", is_master=True)))
    del sent, owner
    gc.collect()
    assert lives(sent_pid) and lives(owner_pid)
    assert each(keeper, lambda w: w.other.call("pid").result()) == [[sent_pid]]
    assert cluster.shutdown()
    assert not any(map(lives, (keeper_pid, sent_pid, owner_pid)))
    """)


def test_a_cell_that_runs_again_gets_its_gpus_and_the_variables_set_since(run):
    run(
        """
    for turn in "01":
        os.environ["TURN"] = turn
        cluster = VirtualCluster([2], wait=turn == "1")
        group = WorkerGroup(cluster, W)
        assert (group.name, env(group), env(group, "TURN")) == ("W", ["4", "5"], [turn] * 2)
    try:
        each(group, lambda _: 1 / 0)
    except WorkerFailureError as error:
        sys.last_value = error  # as a notebook keeps it, with the frames that refer to the group
    group = WorkerGroup(cluster, W, env_vars={"TURN": "own"})
    assert env(group, "TURN") == ["own"] * 2

    workers = group.workers
    with raises(ResourceInsufficientError, match="still uses W"):
        group = WorkerGroup(cluster, W)
    assert group.run_rank_0("echo") == (0,)

    group.cycle = group
    del group, workers, cluster
    assert env(WorkerGroup(VirtualCluster([2]), W)) == ["4", "5"]
    """,
        how="CUDA_VISIBLE_DEVICES=4,5 python",
    )


def test_shutdown_waits_for_calls_or_says_what_it_has_cut_off(run, outcomes):
    run("""
    class Tidy(Saver):
        def __del__(self):
            open("deleted", "w").close()

    cluster = VirtualCluster([1])
    group = WorkerGroup(cluster, Tidy)
    saved = group.run_rank_0_async("save", "called")
    group.run_rank_0_async("wait_for", "never").cancel()
    unread = group.workers.stream("count")
    assert group.shutdown()
    assert saved.result() is None and os.path.exists("called") and os.path.exists("deleted")

    group = WorkerGroup(cluster, Saver)
    group.workers.cast("save", "cast")
    until(lambda: group.detect_stuck_workers(0) or os.path.exists("cast"))
    assert group.shutdown() and os.path.exists("cast")

    for options in ({"timeout": 0.1}, {"force": True}):
        group = WorkerGroup(cluster, Saver)
        calls = [group.run_rank_0_async("wait_for", "never"), group.workers[0].call("hang")]
        assert not group.shutdown(**options)
        for call in calls:
            raises(RuntimeFault, call.result).match("was cut off, since its group was shut down")

    group = WorkerGroup(cluster, Saver)
    group.workers.cast("hang")
    until(lambda: group.detect_stuck_workers(0))
    assert not group.shutdown(timeout=0.1)

    # The later group's call needs the earlier group.
    first, second = WorkerGroup(cluster, Saver), WorkerGroup(cluster, Saver)
    late = second.run_rank_0_async(
        "do", lambda _, other: time.sleep(0.5) or other.call("echo").result(), first
    )
    assert cluster.shutdown() and late.result() == [(0,)]
    """)
    assert outcomes() == [("mine", 0)]


GROUP = "group = WorkerGroup(VirtualCluster([1]), Saver)\n"
SAVE = "group.run_rank_0_async('save', 'saved')\n"
# The call goes on only when the program's end has begun, and then raises.
FAIL_AT_EXIT = """\
atexit.register(os.mkdir, "go")
group.run_rank_0_async("fail_after", "go")
"""
IMPATIENT_GROUP = (
    "group = WorkerGroup(VirtualCluster([1], launch_options=dict(drain_timeout=1)), Saver)\n"
)
HANG = "group.run_rank_0_async('hang')\n"


@pytest.mark.parametrize(
    ("text", "code", "job_code", "is_saved"),
    [
        (GROUP + SAVE, 0, 0, True),
        (GROUP + SAVE + "import code; code.InteractiveConsole().push('typo')", 0, 0, True),
        (GROUP + SAVE + "del group; sys.exit(0)", 0, 0, True),
        (GROUP + "with group.cluster:\n " + SAVE + " sys.exit()", 0, 0, True),
        (GROUP + "try: sys.exit(2)\nexcept SystemExit: pass", 0, 0, False),
        (GROUP + "sys.exit(3)", 3, 143, False),
        (GROUP + "raise SystemExit(3)", 3, 143, False),
        (GROUP + "try: 1 / 0\nfinally: group.cluster.shutdown()", 1, 143, False),
        (IMPATIENT_GROUP + HANG, 1, 143, False),
        (GROUP + FAIL_AT_EXIT, 1, 143, False),
        (
            IMPATIENT_GROUP
            + "raises(TimeoutError, group.run_rank_0_async('wait_for', 'x').result, 0.1)",
            0,
            0,
            False,
        ),
        (IMPATIENT_GROUP + "with group.cluster:\n " + HANG, 1, 143, False),
        ("with runtime.start(SERVICE) as r: r.group('s').call('save', 'saved')", 0, 0, True),
        ("runtime.start(SERVICE).group('s').call('save', 'saved')", 0, 143, True),
        (
            (
                "with runtime.start(SERVICE, drain_timeout=0.5) as r: "
                "r.group('s').call('wait_for', 'x')"
            ),
            1,
            143,
            False,
        ),
    ],
    ids=lambda value: value.removeprefix(GROUP) if isinstance(value, str) else value,
)
def test_the_end_of_a_program_finishes_its_work_or_is_a_failure(
    run, outcomes, tmp_path, text, code, job_code, is_saved
):
    earlier_handler = "import atexit; atexit.register(print, 'handler has run')\n"
    assert "handler has run" in run(earlier_handler + text, code)
    assert outcomes() == [("mine", job_code)]
    assert (tmp_path / "saved").exists() == is_saved


def test_endless_loops_that_were_cast_do_not_fail_a_program_that_waits_for_its_job(run):
    program = """
    class Loops:
        @runtime.rpc
        def block(self):
            open("blocks", "w").close()
            time.sleep(999)
        @runtime.rpc
        async def idle(self):
            open("idles", "w").close()
            await asyncio.sleep(999)

    def drive():
        while not (os.path.exists("blocks") and os.path.exists("idles")):
            time.sleep(0.02)

    job = runtime.JobBuilder().role("loops").run(Loops).total(2).not_driver().role("d").run(drive)
    with runtime.start(job.build(), shutdown_timeout=3) as started:
        started.group("loops")[0].cast("block")
        started.group("loops")[1].cast("idle")
        started.wait()
    """
    assert "Traceback" not in run(program)


def test_a_program_that_ctrl_c_has_ended_dies_of_sigint(run):
    run(GROUP + "raise KeyboardInterrupt", code=-signal.SIGINT, how="exec python")


def test_a_launched_program_fails_its_job_if_its_end_cuts_off_a_call(run, tmp_path):
    text = GROUP + SAVE + "group.run_rank_0_async('wait_for', 'never')"
    said = run(text, 1, how="peer-runtime launch --drain-timeout 3")
    assert "has cut off 1 of the calls of Saver.wait_for() after 3 s without progress" in said
    assert "restarting" not in said
    assert (tmp_path / "saved").exists()


FAILING_JOB = "job = runtime.JobBuilder().run(lambda: 1 / 0).restart(max=0).build()\n"


def test_a_failed_job_raises_once_and_only_with_check(run):
    program = """
    raises(runtime.WorkerFailureError, job.submit).match("ZeroDivisionError")
    assert job.submit(check=False) == 1

    with runtime.start(job) as started:
        raises(runtime.WorkerFailureError, asyncio.run, started.wait_async())
        assert started.stop() == 1

    submitted = job.submit(blocking=False)
    until(lambda: submitted.outcome)
    raises(runtime.WorkerFailureError, submitted.stop)
    """
    run(FAILING_JOB + dedent(program))


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("def main(): return job.submit()\nmain()", "WorkerFailureError: job "),
        ("with runtime.start(job) as r: sys.exit(r.wait())", "WorkerFailureError: job "),
        ("try: {}['own']\nfinally: job.submit()", "KeyError: 'own'"),
    ],
)
def test_an_uncaught_failure_ends_the_program_with_the_jobs_code(run, text, shown):
    job = "job = runtime.JobBuilder().run(lambda: sys.exit(3)).restart(max=0).build()\n"
    said = run(job + text, 3)
    assert shown in said
    assert ("in _report_end" in said) == ("KeyError" in shown)


def test_descriptors_do_not_pile_up_over_jobs_even_with_the_collector_off(run):
    run("""
    import psutil
    gc.disable()
    counts = []
    for _ in range(3):
        with VirtualCluster([1]) as cluster:
            WorkerGroup(cluster, W).run_rank_0("echo", bytes(2 << 20))
        counts.append(psutil.Process().num_fds())
    # A thread that is just ending may keep the two of the last job until the next collection.
    assert counts[-1] <= counts[0] + 2, counts
    """)
