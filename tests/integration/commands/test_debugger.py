"""RUNTIME_PDB and `peer-runtime debug`, with real workers and the standard library's pdb."""

import os
import re
import signal
import subprocess
import sys
import time

import psutil

from tests.support.job import ROOT, Job

NOBODY = 65534
HINT = "waiting in pdb: run `peer-runtime debug "

SCRIPT = """
    import os, sys, time
    rank = int(os.environ["RANK"])

    def double(value):
        return 2 * value

    def train(loss):
        runs = 0
        breakpoint()
        runs += 0
        doubled = double(loss)
        print("result", doubled, runs)

    def wait_for(name):
        open(f"waits-{rank}", "w")
        while not os.path.exists(name):
            time.sleep(0.05)

    def in_child():
        print("the child has run")

    train(float("nan") if rank == 2 else 1.0)
    if os.fork() == 0:
        in_child()
        os._exit(0)
    os.wait()
    1 / rank
"""

SERVICE = """
    import asyncio, pdb, runtime

    class Service:
        @runtime.rpc
        def ping(self):
            pass

        @runtime.rpc(kill_after=1)
        def limited(self, value):
            breakpoint()
            return value

        @runtime.rpc(concurrency=2)
        def concurrent(self, value):
            pdb.set_trace(header="my header")
            return value

        @runtime.rpc
        async def divide(self, value):
            breakpoint()
            await asyncio.sleep(0)
            return 1 / value

        def teardown(self):
            print("torn down")

    def drive():
        service = runtime.RoleGroup("service")[0]
        service.call("ping").result()  # A slow start must not count as a hang.
        runtime.current_worker().report(step=1)
        print("limited", service.call("limited", 1).result())
        calls = [service.call("concurrent", 1) for _ in range(2)]
        print("concurrent", sorted(call.result() for call in calls))
        service.call("divide", 0).result()
"""

JOB_FILE = """
    [roles.service]
    entry = "roles:Service"
    driver = false

    [roles.driver]
    entry = "roles:drive"
"""


def start_prompt(job: Job) -> subprocess.Popen[str]:
    env = os.environ | {"HOME": str(job.home), "PYTHONPATH": str(ROOT)}
    job_id = re.search(f"{HINT}(.*)`", job.err)[1]
    argv = [sys.executable, "-m", "runtime", "debug", job_id]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.Popen(argv, env=env, text=True, **pipes)


def debug(job: Job, *lines: str) -> str:
    """Type `lines` at a new prompt, end the input, and return what has been shown."""
    with start_prompt(job) as prompt:
        try:
            shown, _ = prompt.communicate("".join(f"{line}\n" for line in lines), timeout=90)
        finally:
            prompt.kill()
    assert prompt.returncode == 0, shown
    return shown


def check_nobody_else_gets_in(job: Job) -> None:
    for process in job.processes():
        assert not psutil.Process(process.pid).net_connections("inet")
    socket_path = next(job.runtime_dir.rglob("*.pdb"))
    if os.getuid() == 0:
        # Only the job's own folder is to keep the other user out, and not the test's folders.
        job.runtime_dir.chmod(0o755)
        job.runtime_dir.parent.chmod(0o755)
        identity = {"user": NOBODY, "group": NOBODY, "extra_groups": []}
        look = subprocess.run(
            ["stat", socket_path], env={"PATH": os.defpath}, capture_output=True, **identity
        )
        assert b"Permission denied" in look.stderr

        # The shell fails too if the other user cannot run our Python.
        script = 'echo "p loss" | "$0" -m runtime debug "$1"'
        argv = ["/bin/sh", "-c", script, sys.executable, socket_path.parent]
        env = {"HOME": str(job.home), "PYTHONPATH": str(ROOT)}
        refusal = subprocess.run(argv, cwd="/", env=env, capture_output=True, **identity)
        assert refusal.returncode != 0
        assert not refusal.stdout


def test_one_prompt_serves_all_ranks_and_outlives_its_terminal(write, launch):
    job = launch("-n", "3", write("t.py", SCRIPT), env={"RUNTIME_PDB": "errors"})
    job.wait_for_text(HINT, count=3)
    check_nobody_else_gets_in(job)

    shown = debug(
        job,
        *("p loss", "select 2", "loss = 4.0", "bt", "select all"),
        *("for word in 'ab':", "    print(word, file=sys.stderr)", ""),
        *("interact", "loss + 10", "exit()", r"p input('\aname? ')", "Ada"),
    )
    assert "default-[0-1]: 1.0\ndefault-2: nan\n" in shown
    assert re.search(r"default-2:\n  \S+t.py\(22\)<module>", shown)
    assert "default-[0-2]:\na\nb\n" in shown
    assert "default-[0-1]: 11.0\ndefault-2: 14.0\n" in shown
    assert "default-[0-2] \\x07name? default-[0-2]: 'Ada'\n" in shown

    # A command runs once, and the next terminal gets its answer.
    with start_prompt(job) as lost:
        lost.stdin.write("!runs += 1; wait_for('go'); print('late')\n")
        lost.stdin.flush()
        job.wait_for_files("waits-0", "waits-1", "waits-2")
        lost.kill()
    write("go", "")
    while "default-[0-2] (Pdb) " not in (shown := debug(job)):
        pass  # The ranks finish the command at different times.
    assert "\nlate\n" in shown

    debug(job, "b 11", "b in_child", "c")
    job.wait_for_text(HINT, count=6)
    shown = debug(job, "s", "r", "c", "p rank, 'failed'", "c")
    assert "--Call--" in shown
    assert "double()->8.0" in shown
    assert "default-0:\nZeroDivisionError" in shown
    assert "default-0: (0, 'failed')" in shown
    assert job.wait() == 1
    assert "[default 0] result 2.0 1" in job.out
    assert "[default 0] the child has run" in job.out
    assert "[default 2] result 8.0 1" in job.out


def test_stopped_handlers_are_spared_and_a_stop_ends_them(write, launch):
    write("roles.py", SERVICE)
    hang_options = ("--hang-timeout", "3", "--on-hang", "fail")
    job = launch(*hang_options, "--job", write("job.toml", JOB_FILE), env={"RUNTIME_PDB": "errors"})
    job.wait_for_text(HINT)
    time.sleep(6)  # This is longer than both limits.

    shown = debug(job, "value = 7", "c", "value = 8", "c", "c", "c", "p value")
    assert "ZeroDivisionError" in shown
    assert "service-0: 0\n" in shown
    assert "my header" in shown
    job.wait_for_text("limited 7")
    job.wait_for_text("concurrent [1, 8]")

    job.signal(signal.SIGTERM)
    assert job.wait() == 143
    assert "torn down" in job.out
    assert "is killed" not in job.err


def test_without_the_variable_nothing_is_imported(write, launch):
    script = "import sys\nbreakpoint()\nprint([name for name in sys.modules if 'pdb' in name])"
    job = launch(write("t.py", script))
    assert job.wait() == 0
    assert job.out.endswith("[]\n")
