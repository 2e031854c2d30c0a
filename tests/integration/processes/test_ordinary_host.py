"""Jobs under the rules of an ordinary host: systemd's signals, Yama, and a user who is not root.

`tests/by_hand/systemd` checks these on real systemd and Yama.
"""

import os
import signal
import tempfile
from contextlib import suppress

import pytest

from runtime.processes import py_spy
from tests.support.job import ROOT
from tests.support.needs import need_root
from tests.support.testbed.waiting import wait_for

USER = 54321

SAVE_AT_A_STOP = """
    import time
    from pathlib import Path
    import runtime

    worker = runtime.current_worker()
    while not worker.should_stop:
        Path("training").touch()
        time.sleep(0.05)
    time.sleep(3.5)  # This is longer than a host that leaves allows.
    Path("saved").touch()
"""


def wait_until_training(job, options):
    if "--detach" in options:
        assert job.wait() == 0, job.describe()
    wait_for((job.cwd / "training").exists, "the training", 60)


def shut_down(job):
    """Signal all processes of a job as systemd does when it stops a session, and wait for them."""
    processes = job.processes()
    # Stop all first. On a busy machine, the job could end before the last process gets its signal.
    for number in (signal.SIGSTOP, signal.SIGTERM, signal.SIGCONT, signal.SIGHUP):
        for process in processes:
            with suppress(ProcessLookupError):
                os.kill(process.pid, number)
    job.wait()
    job.assert_nothing_left(within=40)


@pytest.mark.parametrize("options", [[], ["--detach"]], ids=["attached", "detached"])
def test_a_worker_gets_its_time_when_its_host_shuts_down(write, launch, options):
    job = launch(*options, "--preload", "none", write("train.py", SAVE_AT_A_STOP))
    wait_until_training(job, options)
    shut_down(job)
    assert (job.cwd / "saved").exists(), job.describe()


@pytest.mark.parametrize("options", [[], ["--detach"]], ids=["attached", "detached"])
def test_a_stop_after_a_kill_for_memory_says_so(write, launch, tmp_path, options):
    # The count comes from a file here, since a real kill needs a cgroup with a limit.
    write(
        "site/sitecustomize.py",
        f"""
        import os
        from runtime.processes import cgroups
        cgroups.count_oom_kills = lambda: int(os.path.exists("{tmp_path}/killed"))
        """,
    )
    script = write("train.py", "import time; open('training', 'w'); time.sleep(100)")
    path = os.pathsep.join([str(ROOT), str(tmp_path / "site")])
    job = launch(*options, "--preload", "none", script, env={"PYTHONPATH": path})
    wait_until_training(job, options)
    write("killed", "")
    shut_down(job)
    assert (job.logs / "latest/outcome.json").read_text().count("OOMPolicy=continue") == 1
    assert options or "out of memory" in " ".join(job.err.split())


def test_a_forked_child_lets_the_agent_trace_it(write, launch):
    # This kernel may lack Yama, so look at the call that Yama requires.
    script = write(
        "fork.py",
        """
        import os
        from runtime.base import syscalls

        calls = []
        syscalls.call_libc = lambda *arguments: calls.append(arguments[:3])
        expected = ("prctl", 0x59616D61, os.getppid())
        if os.fork() == 0:
            os._exit(0 if expected in calls else 1)
        assert os.wait()[1] == 0
        """,
    )
    job = launch("--preload", "none", script)
    assert job.wait() == 0, job.describe()


def test_a_process_that_yama_hides_is_explained_without_sudo(write):
    program = write(
        "py-spy",
        """
        #!/bin/sh
        echo "Permission Denied: Try running again with elevated permissions by going 'sudo'" >&2
        """,
    )
    program.chmod(0o755)
    with pytest.raises(py_spy.PySpyError, match="ptrace_scope") as caught:
        py_spy.dump_threads(str(program), 1, 30)
    assert "sudo" not in str(caught.value)


def test_a_user_who_is_not_root_restarts_from_memory_looks_and_stops(write, shell):
    need_root()
    write(
        "train.py",
        """
        import multiprocessing, os, time
        from contextlib import suppress
        import runtime

        def read_sample():
            open("reading", "w").close()
            time.sleep(100)

        state = {"step": 0}
        checkpoints = runtime.CheckpointManager("checkpoints")
        with suppress(FileNotFoundError):
            checkpoints.restore(state)
        if not state["step"]:
            checkpoints.save({"step": 7}, 7, durable=False).result()
            os.kill(os.getpid(), 9)
        print(f"user {os.getuid()} has resumed step {state['step']}")
        multiprocessing.get_context("fork").Process(target=read_sample, daemon=True).start()
        runtime.current_worker().stop_event.wait()
        """,
    )
    write(
        "session.sh",
        """
        ulimit -Sn 1024
        trap 'peer-runtime stop --force train >/dev/null 2>&1' EXIT
        peer-runtime launch --detach --preload none --max-restarts 1 train.py
        timeout 100 sh -c 'until [ -e reading ]; do sleep 0.1; done'
        for try in 1 2 3 4; do  # On a busy machine, py-spy may not finish in time.
            peer-runtime stack train | tee stacks
            grep -q "in time" stacks || break
        done
        peer-runtime stop train
        peer-runtime logs train
        peer-runtime status train
        """,
    )
    # The user keeps one capability, to read the package and Python wherever they are installed.
    capability = "+dac_read_search"
    with tempfile.TemporaryDirectory(dir="/tmp") as home:
        os.chown(home, USER, USER)
        output = shell(f"""
            cp train.py session.sh {home}
            cd {home}
            env -u RUNTIME_TMPDIR -u XDG_CACHE_HOME HOME={home} TMPDIR={home} \\
                setpriv --reuid {USER} --regid {USER} --clear-groups \\
                --inh-caps {capability} --ambient-caps {capability} bash -e session.sh
        """)
    assert f"user {USER} has resumed step 7" in output
    assert "in read_sample" in output
    assert "stopped by" in output
