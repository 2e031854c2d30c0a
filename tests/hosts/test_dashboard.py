"""The dashboard of a job on other hosts, which it asks through ssh."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.hosts.test_cli import Away
from tests.integration.test_cli import STEPS
from tests.support.dashboards import find_url_file
from tests.support.hosts import Hosts

GET = "import sys, urllib.request as r; sys.stdout.buffer.write(r.urlopen(input()).read())"


@pytest.mark.timeout(400)
def test_the_page_keeps_its_logins_and_says_when_the_job_is_out_of_reach(
    hosts: Hosts, tmp_path: Path
) -> None:
    away = Away(hosts, tmp_path)
    away.detach(STEPS, "--hosts", "host2", "--hang-timeout", "0")
    argv = (sys.executable, "-m", "runtime", "dashboard")
    server = hosts.popen("host1", *argv, env={"HOME": str(tmp_path)}, stdout=subprocess.PIPE)
    with server.stdout:
        url_file = find_url_file(server.stdout.readline().decode())
    url = hosts.path("host1", url_file).read_text().strip()

    def fetch_until(path: str, condition: Callable[[Any], object]) -> Any:
        deadline = time.monotonic() + 90
        while True:
            settings = {"input": url + path, "env": {"no_proxy": "*"}, "timeout": 90}
            reply = hosts.python("host1", "-S", "-c", GET, **settings)
            answer = json.loads(reply.stdout)
            if answer["data"] is not None and condition(answer):
                return answer
            assert time.monotonic() < deadline, answer
            time.sleep(1.5)  # Each request starts a Python.

    def list_logins() -> set[int]:
        commands = {pid: Path(f"/proc/{pid}/comm").read_text() for pid in hosts.pids("host1")}
        return {pid for pid, command in commands.items() if command == "ssh\n"}

    first = fetch_until("overview.json", lambda answer: answer["data"]["job"]["stage"] == "running")
    assert [worker["host"] for worker in first["data"]["workers"]] == ["host2"]
    fetch_until("log.json?worker=default-0", lambda answer: "begins 0" in str(answer["data"]))
    logins = list_logins()
    first_age_s = first["data"]["job"]["stage_age_s"]
    fetch_until("overview.json", lambda new: new["data"]["job"]["stage_age_s"] > first_age_s + 1)
    assert list_logins() & logins, "no login was kept"

    hosts.cut("host1")
    stale = fetch_until("overview.json", lambda answer: answer["problem"])
    assert "host2 cannot be asked" in stale["problem"]
    assert stale["data"]["workers"][0]["name"] == "default-0", "the last answer is kept"
    hosts.heal()
    fetch_until("overview.json", lambda answer: not answer["problem"])

    assert away.run("runtime", "stop").returncode == 0
    ended = fetch_until("overview.json", lambda answer: answer["data"]["job"]["has_ended"])
    assert ended["data"]["headline"]["title"] == "Stopped"
    server.terminate()
    server.wait(30)
    hosts.assert_empty(5)
