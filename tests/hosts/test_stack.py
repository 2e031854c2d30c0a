"""`peer-runtime stack` with a job on several hosts."""

from __future__ import annotations

import time
from pathlib import Path

from tests.hosts.away import Away
from tests.support.hosts import Hosts

PROGRAM = """
import os, re, time
if os.environ["RANK"] == "3":
    os.nice(5)
    re.match(r"(a+)+$", "a" * 80 + "b")
time.sleep(600)
"""


def wait_for_screen(away: Away, *texts: str) -> int:
    """Run `stack` until it prints all `texts` in their order, and return its exit code."""
    deadline = time.monotonic() + 30
    while True:
        shown = away.run("runtime", "stack")
        places = [shown.stdout.find(text) for text in texts]
        if -1 not in places and places == sorted(places):
            return shown.returncode
        assert time.monotonic() < deadline, shown


def test_the_stacks_of_three_hosts_are_folded_and_a_silent_host_is_named(
    hosts: Hosts, tmp_path: Path
) -> None:
    away = Away(hosts, tmp_path)
    away.detach(PROGRAM, "--hosts", "host1,host2,host3", "--nproc-per-node", "2")
    odd_one = ("default-3 on host2, pid ", "holds the GIL\n    t.py:5 in <module>    re.match(")
    assert wait_for_screen(away, *odd_one, "default-[0-2,4-5] (5 workers)", "t.py:6") == 0

    agent_pid = away.status()["hosts"][2]["pid"]
    hosts.exec("host3", "kill", "-STOP", agent_pid)
    shown = away.run("runtime", "stack")
    hosts.exec("host3", "kill", "-CONT", agent_pid)
    assert shown.returncode == 1, shown
    silent = "default-[4-5] on host3: not known, since the agent of host3 does not answer\n"
    assert shown.stdout.startswith(silent), shown
    assert "default-0" in shown.stdout or "default-[0" in shown.stdout

    assert away.run("runtime", "stop", "--force").returncode == 0
    hosts.assert_empty(5.0)
