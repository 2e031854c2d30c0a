"""A job that has lost all its first hosts is found through those that have joined it."""

import json
import re
import sys
import time

import pytest

from tests.support.hosts import OWN_HOME

ENV = {
    "HOME": OWN_HOME,
    "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "6000",
}
WORKER = """
import os, pathlib, socket, time
print("hello from", socket.gethostname(), flush=True)
while True:
    pathlib.Path(f"{socket.gethostname()} of {os.environ['WORLD_SIZE']}").touch()
    time.sleep(0.1)
"""
ATTACH = "import runtime; runtime.attach('j'); print(runtime.master().host)"


def wait_until(condition, pause_s=0.1):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(pause_s)


@pytest.mark.usefixtures("own_homes")
def test_commands_find_a_job_whose_first_hosts_are_all_gone(hosts, tmp_path):
    (tmp_path / "t.py").write_text(WORKER)
    options = {"env": ENV, "cwd": tmp_path}

    def run(host, line, check=True):
        words = ["-m", "runtime", *line.split()]
        return hosts.python(host, *words, check=check, timeout=90, **options).stdout

    def join(host, through):
        words = ["-m", "runtime", "join", "j", "--host", through]
        return hosts.popen(host, sys.executable, *words, **options)

    def wait_for_rank(host, size):
        mark = tmp_path / f"{host} of {size}"
        mark.unlink(missing_ok=True)
        wait_until(mark.exists)

    def count_voters():
        status = json.loads(run("host4", "status j --json", check=False))
        return sum(host["voter"] and not host["problem"] for host in status["hosts"])

    run("host5", "launch --detach --name j --hosts host1,host2 --nnodes 1:4 t.py")
    joined = [join("host3", through="host1")]
    wait_for_rank("host3", 3)
    joined.append(join("host4", through="host3"))
    wait_for_rank("host4", 4)
    for first_host, size in (("host1", 3), ("host2", 2)):
        wait_until(lambda: count_voters() == 3, pause_s=3)  # Each look starts a command.
        hosts.kill(first_host)
        wait_for_rank("host4", size)

    # Both hosts that have joined know the job, and one of them is its master.
    for host in ("host3", "host4"):
        assert re.search(r"j +running", run(host, "list"))
        assert hosts.python(host, "-c", ATTACH, **options).stdout in ("host3\n", "host4\n")

    # The launching machine knows no living host, until it is told one.
    status = json.loads(run("host5", "status j --json", check=False))
    assert status["stage"] == "unknown"
    assert "--host HOST" in status["reason"]
    assert ": running" in run("host5", "status j --host host4")
    assert "hello from host3" in run("host5", "logs j")
    assert "nothing of it is left on host3, host4" in run("host5", "stop j")
    assert [process.wait(60) for process in joined] == [143, 143]
    for host in ("host3", "host4", "host5"):
        assert "stopped by" in run(host, "status j")
