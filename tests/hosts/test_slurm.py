"""Jobs under Slurm: by srun, in each task of a step, submitted, cancelled, abandoned."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.support import http_server
from tests.support.checking import CHECK, PATIENT, Report
from tests.support.driving import PRELUDE
from tests.support.hosts import Hosts
from tests.support.testbed.slurm import run_slurm
from tests.support.testbed.waiting import wait_for

HELLO = """
    import os, socket
    slurm = sorted(name for name in os.environ if name.startswith("SLURM_PROC"))
    print(os.environ["RANK"], socket.gethostname(), os.environ["WORLD_SIZE"], *slurm)
"""
WAITING = "import time\nprint('up', flush=True)\ntime.sleep(600)\n"


@pytest.fixture(scope="module")
def _slurm(testbed: Hosts) -> Iterator[None]:
    """Slurm on the testbed's hosts, for the tests of this file: its daemons are processes, too."""
    with run_slurm(testbed):
        yield


@pytest.fixture
def on_host1(_slurm: None, hosts: Hosts, tmp_path: Path) -> Iterator[Callable[..., list[object]]]:
    """`on_host1("salloc", "-N3", ...)`: the words of a command that launches a job, with its
    options.
    """

    def words(*before: object, options: str = "", script: Path) -> list[object]:
        launcher = (sys.executable, "-m", "runtime.launch", "--log-dir", tmp_path / "logs")
        return [*before, *launcher, *options.split(), script]

    yield words
    hosts.exec("host1", "scancel", "--quiet", "--user=root", check=False)
    left(hosts, within=10.0)


def left(hosts: Hosts, within: float) -> None:
    """Fail if a process of a job is left after so many seconds."""
    until = time.monotonic() + within
    while found := [p for host in hosts.names for p in hosts.processes(host) if "runtime" in p]:
        assert time.monotonic() < until, found
        time.sleep(0.05)


def ranks(out: str) -> list[str]:
    return sorted(line.partition("] ")[2] for line in out.splitlines() if "] " in line)


ON_THREE = ["0 host1 3", "1 host2 3", "2 host3 3"]


def test_in_an_allocation_its_nodes_are_the_hosts(
    hosts: Hosts, on_host1: Callable[..., list[object]], write: Callable[[str, str], Path]
) -> None:
    done = hosts.exec("host1", *on_host1("salloc", "-Q", "-N3", script=write("hello.py", HELLO)))
    assert ranks(done.stdout) == ON_THREE


COUNT_RANKS = """
    import sys
    import runtime
    from runtime.base import ranks

    runtime.init()
    world_size = runtime.current_worker().actor_info.world_size
    with open(sys.argv[1], "a") as file:
        print(ranks.get_rank(), ranks.get_world_size(), world_size, file=file)
"""
TYPE_INTO_TERMINAL = """
    import contextlib, os, pty, sys

    pid, terminal = pty.fork()
    if pid == 0:
        os.execlp("sh", "sh", "-c", sys.argv[1])
    with contextlib.suppress(OSError):  # Reading fails once the command has ended.
        os.read(terminal, 4096)
        os.write(terminal, sys.argv[2].encode() + os.linesep.encode())
        while os.read(terminal, 4096):
            pass
    os.waitpid(pid, 0)
"""


def test_the_variables_of_an_interactive_step_count_only_for_that_step(
    hosts: Hosts,
    on_host1: Callable[..., list[object]],
    write: Callable[[str, str], Path],
    tmp_path: Path,
) -> None:
    def run_in_terminal(command: str, typed: str = "") -> None:
        typist = write("typist.py", TYPE_INTO_TERMINAL)
        hosts.exec("host1", sys.executable, typist, command, typed, cwd=tmp_path, timeout=160)

    launch = shlex.join(map(str, on_host1(script=write("hello.py", HELLO))))
    count = f"{sys.executable} {write('count.py', COUNT_RANKS)}"
    commands = f"""
        {count} typed
        srun --overlap -n2 {count} inner
        sbatch -w host1,host2 -N2 -W -o batch --wrap '{count} script; srun {launch} >step 2>&1'
        sbatch -w host1,host2 -N2 -W -o batch --wrap 'exec {launch}'
        salloc -w host1,host2 -N2 {launch} >allocation
    """
    session = write("session.sh", commands)
    run_in_terminal("srun -w host3 -n2 --pty bash --norc", f". {session}; exit")
    run_in_terminal(f"srun -n2 --pty {count} tasks")

    for name in ("typed", "script"):
        assert (tmp_path / name).read_text() == "0 1 1\n"
    for name in ("inner", "tasks"):
        assert sorted((tmp_path / name).read_text().splitlines()) == ["0 2 2", "1 2 2"]
    for name in ("batch", "step", "allocation"):
        output = (tmp_path / name).read_text()
        assert ranks(output) == ["0 host1 2", "1 host2 2"], output
        assert "nothing to do here" not in output


RAY_PROGRAM = """
    import socket
    import ray

    @ray.remote
    class Locator:
        def locate(self):
            return socket.gethostname()

    group = ray.util.placement_group([{"CPU": 1}] * 3, strategy="STRICT_SPREAD")
    actors = [
        Locator.options(placement_group=group, placement_group_bundle_index=index).remote()
        for index in range(3)
    ]
    print(*sorted(ray.get([actor.locate.remote() for actor in actors])))
"""


def test_a_ray_program_runs_once_and_its_actors_use_all_nodes(
    hosts: Hosts, on_host1: Callable[..., list[object]], write: Callable[[str, str], Path]
) -> None:
    script = write("program.py", RAY_PROGRAM)
    words = on_host1("salloc", "-Q", "-N3", options="--as-ray", script=script)
    done = hosts.exec("host1", *words, timeout=120)
    assert ranks(done.stdout) == ["host1 host2 host3"]


def test_a_server_and_its_client_are_one_command(
    hosts: Hosts,
    on_host1: Callable[..., list[object]],
    write: Callable[[str, str], Path],
    tmp_path: Path,
) -> None:
    write("client.py", http_server.CLIENT)
    job_file = write("job.toml", http_server.JOB.replace("ready =", "total = 2\nready ="))
    words = on_host1("salloc", "-Q", "-N2", options="--job", script=job_file)
    done = hosts.exec("host1", *words, cwd=tmp_path, timeout=120)
    assert "says llm-0 0" in done.stdout
    assert f"is ready at http://{hosts.address('host2')}:" in done.stderr


IN_OWN_TASK_WITHOUT_KEY_FILES = """
    import glob, time
    assert os.environ["TASK"] == os.environ["RANK"]
    while glob.glob(".runtime-key-*"):
        time.sleep(0.05)
"""


def test_each_task_of_a_step_starts_its_own_node_and_stays(
    hosts: Hosts,
    on_host1: Callable[..., list[object]],
    write: Callable[[str, str], Path],
    tmp_path: Path,
) -> None:
    # As in a container, there is no srun, the home is not shared, and each task has its own world.
    container = ("sh", "-c", 'TASK=$SLURM_PROCID PATH=/nowhere HOME=/tmp exec "$@"', "sh")
    step = ("salloc", "-Q", "-N3", "srun", "-N3", "--ntasks-per-node=1", *container)
    script = write("hello.py", HELLO + IN_OWN_TASK_WITHOUT_KEY_FILES)
    done = hosts.exec("host1", *on_host1(*step, script=script), cwd=tmp_path, timeout=120)
    assert ranks(done.stdout) == ON_THREE
    assert done.stderr.count("finished in") == 1


def test_tasks_that_share_no_folder_get_their_key_by_srun(hosts, on_host1, write):
    copying = ("sh", "-c", 'cp "$0" /tmp; HOME=/tmp exec "$@"', write("hello.py", HELLO))
    words = on_host1("srun", "-N2", "-whost[1-2]", "-D/tmp", *copying, script="hello.py")
    done = hosts.exec("host1", *words, timeout=120)
    assert ranks(done.stdout) == ["0 host1 2", "1 host2 2"]


RESTARTED = """
    import os, time
    if os.environ["RUNTIME_INCARNATION"] == "0":
        print("up", flush=True)
        time.sleep(600)
    while not os.path.exists(os.path.dirname(__file__) + "/enough"):
        time.sleep(0.05)
    print("done")
"""


@pytest.mark.parametrize("lost", ["host1", "host2"])
def test_a_spare_replaces_a_node_and_no_task_makes_srun_kill_the_job(
    hosts, on_host1, write, tmp_path, lost
):
    env = {"HOME": str(tmp_path)}
    out = tmp_path / "out.txt"
    step = ("srun", "-N3", "-whost[1-3]", "--kill-on-bad-exit", "--wait=20", f"-o{out}")
    words = on_host1(*step, options="--spares 1", script=write("t.py", RESTARTED))
    job = hosts.popen("host1", *words, env=env)

    def list_hosts():
        status = hosts.python("host1", "-m", "runtime", "status", "--json", env=env, timeout=120)
        return json.loads(status.stdout)["hosts"]

    wait_for(lambda: out.exists() and out.read_text().count("] up") == 2, "both ranks", 120)
    wait_for(lambda: sum(host["voter"] for host in list_hosts()) == 3, "three voters", 120)
    (agent,) = (host["pid"] for host in list_hosts() if host["host"] == lost)
    hosts.exec(lost, "sh", "-c", f"kill -KILL {agent}")
    awaited = "host1 has joined" if lost == "host1" else "restarting"
    wait_for(lambda: awaited in out.read_text(), awaited, 120)
    (tmp_path / "enough").touch()

    assert job.wait(120) == 0, out.read_text()
    assert f"the spare host3 replaces {lost}" in out.read_text()
    assert ranks(out.read_text()) == ["done", "done", "up", "up"]


def test_the_code_of_a_rank_that_fails_on_another_node_comes_through(
    hosts: Hosts, on_host1: Callable[..., list[object]], write: Callable[[str, str], Path]
) -> None:
    script = write("fails.py", "import os, sys\nsys.exit(7 * int(os.environ['RANK']))\n")
    done = hosts.exec("host1", *on_host1("salloc", "-Q", "-N2", script=script), check=False)
    assert done.returncode == 7, done.stderr
    assert "default rank 1 on host2" in done.stderr


def test_a_job_is_submitted_and_scancel_ends_it_cleanly(
    hosts: Hosts,
    on_host1: Callable[..., list[object]],
    write: Callable[[str, str], Path],
    tmp_path: Path,
) -> None:
    options = "--launcher slurm --nnodes 3 --slurm-args=-oout.txt"
    words = on_host1(options=options, script=write("waits.py", WAITING))
    done = hosts.exec("host1", *words, cwd=tmp_path)
    match = re.match(r"runtime: submitted as Slurm job (\d+)", done.stdout)
    assert match, done.stderr
    out = tmp_path / "out.txt"
    until = time.monotonic() + 20
    while not (out.exists() and out.read_text().count("up") == 3):
        assert time.monotonic() < until, out.read_text() if out.exists() else "not started"
        time.sleep(0.05)
    hosts.exec("host1", "scancel", match[1])
    left(hosts, within=10.0)
    shown = hosts.exec("host1", "scontrol", "show", "job", match[1]).stdout
    assert "ExitCode=143:0" in shown
    assert "--slurm-args" not in out.read_text()
    assert "runtime: SIGTERM: stopping the job" in out.read_text()


def test_nothing_is_left_of_a_job_whose_launcher_was_killed(
    hosts: Hosts, on_host1: Callable[..., list[object]], write: Callable[[str, str], Path]
) -> None:
    words = on_host1("salloc", "-Q", "-N3", script=write("waits.py", WAITING))
    job = hosts.popen("host1", *words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
    assert job.stdout is not None
    try:
        assert [b"up" in job.stdout.readline() for _ in range(3)] == [True] * 3
        (launcher,) = (
            pid for pid, text in zip(hosts.pids("host1"), hosts.processes("host1"), strict=True)
            if "-m runtime.launch" in text and "salloc" not in text
        )  # fmt: skip
        os.kill(launcher, signal.SIGKILL)
        left(hosts, within=10.0)
    finally:
        job.stdout.close()
        job.kill()
        job.wait(10)


def test_a_program_drives_and_asks_a_job_that_only_srun_leads_to(on_host1, hosts, write, tmp_path):
    text = """
import subprocess
with runtime.start(SERVICE, log_dir="/tmp/logs") as run:
    run.group("s").call("do", print, "x").result()
    until(lambda: sorted(run.logs()) == ["[s 0 host2] x", "[s 1 host3] x"])
    outside = {name: value for name, value in os.environ.items() if "SLURM" not in name}
    subprocess.run([sys.executable, "-m", "runtime", "stop"], env=outside, check=True)
    assert run.wait() == 143
"""
    command = ("salloc", "-N2", "-w", "host2,host3", sys.executable, write("p.py", PRELUDE + text))
    hosts.exec("host1", *command, env={"HOME": str(tmp_path)}, timeout=120)


def test_a_loop_over_srun_is_one_job_and_a_step_alone_keeps_to_its_node(hosts, on_host1, write):
    hello = write("hello.py", HELLO)
    each, alone = (
        " ".join(
            map(str, on_host1("srun -N1 -n1 -w host$((i + 1))", options=options, script=hello))
        )
        for options in ("--nnodes 3 --node-rank $i --master-addr host1 --nproc-per-node 1", "")
    )
    script = f"for i in 0 1 2; do {each} & done; wait; {alone}"
    done = hosts.exec(
        "host1", "salloc", "-Q", "-N3", "-whost[1-3]", "sh", "-c", script, timeout=120
    )
    assert ranks(done.stdout) == sorted([*ON_THREE, "0 host3 1"]), done.stderr


@pytest.mark.parametrize("form", ["", "--as-torchrun"])
def test_a_batch_script_may_run_node_rank_0_without_srun(hosts, on_host1, write, tmp_path, form):
    options = f"{form} --nnodes 2 --master-addr host1 --nproc-per-node 1 --node-rank"
    hello = write("hello.py", HELLO)
    first = " ".join(map(str, on_host1(options=f"{options} 0", script=hello)))
    second = " ".join(map(str, on_host1("srun -N1 -whost2", options=f"{options} 1", script=hello)))
    out = tmp_path / "out.txt"
    script = f"{second} & {first} && wait $!; echo code $?"
    sbatch = ("sbatch", "-N2", "-whost[1-2]", f"-o{out}", "--wrap", script)
    hosts.exec("host1", *sbatch, env={"HOME": str(tmp_path)}, cwd=tmp_path)

    wait_for(lambda: out.exists() and "code " in out.read_text(), "the script's end", 120)
    assert "code 0" in out.read_text()
    assert ranks(out.read_text()) == ["0 host1 2", "1 host2 2"]
    assert not list(tmp_path.glob(".runtime-key-*"))


def test_agents_have_their_whole_node_whatever_a_task_is_to_have(hosts, on_host1, write):
    script = write(
        "t.py",
        "from os import environ as e; print(e['SLURM_CPUS_ON_NODE'], e['SLURM_CPUS_PER_TASK'])",
    )
    before = "salloc -Q -N2 -whost[1-2] --ntasks-per-node=2 -c1 env SRUN_CPUS_PER_TASK=1"
    done = hosts.exec("host1", *on_host1(*before.split(), options="--include host2", script=script))
    assert ranks(done.stdout) == ["2 1"] * 2


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("on_host1")
def test_check_takes_the_nodes_of_the_allocation(hosts: Hosts, tmp_path: Path) -> None:
    argv = ("salloc", "-N2", "--nodelist=host2,host3", *CHECK, "--json", *PATIENT)
    report = Report(hosts.exec("host1", *argv, cwd=tmp_path, timeout=500))

    assert report.line("ssh", "host3") == "ok: reached by srun"
    assert report.line("all-reduce between hosts", "host2").startswith("ok: gloo, 2 ranks")
