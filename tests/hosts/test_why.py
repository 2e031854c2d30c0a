"""The history of a job whose hosts share no log folder, and come and go."""

from __future__ import annotations

import json
from pathlib import Path

from tests.support.hosts import Hosts
from tests.support.hosts_job import HostsJob

DIVERGES = """\
import os, time
import runtime

worker = runtime.current_worker()
me = worker.actor_info
runtime.barrier("begun")
for step in range(10):
    worker.report(step, loss=float("nan") if step >= 7 and not me.restart_count else me.rank)
open(f"reported.{me.rank}.{me.restart_count}", "w").close()
while not (me.rank == 1 and os.path.exists("fail")):
    time.sleep(0.02)
raise KeyError("reward")
"""

PRINT_CURVES = """\
import asyncio, json
from runtime.launcher.admin import job_client

async def main():
    found = await job_client.fetch_metrics(await job_client.find_job(None))
    print(json.dumps([{c.worker: c.values[-1] for c in found.curves}, found.problems]))

asyncio.run(main())
"""


def test_the_events_of_all_hosts_are_merged_after_the_master_was_lost(
    hosts: Hosts, tmp_path: Path
) -> None:
    (tmp_path / "t.py").write_text(DIVERGES)
    options = "--hosts host[1-3] --nnodes 2:3 --log-dir /tmp/logs t.py"
    env = {"HOME": str(tmp_path), "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "6000"}
    job = HostsJob(hosts, *options.split(), cwd=tmp_path, launcher="host4", env=env)
    try:
        job.wait_until(lambda: "became NaN" in job.err, "the line about NaN", 60)
        job.wait_until(lambda: len(list(tmp_path.glob("reported.*.0"))) == 3, "all reports")
        hosts.kill("host1")
        job.wait_until(lambda: len(list(tmp_path.glob("reported.*.1"))) == 2, "a restart", 60)
        (tmp_path / "fail").touch()
        assert job.wait(60) == 1, job.describe()
    finally:
        job.close()
    hosts.boot("host1")
    hosts.exec("host1", "rm", "-rf", "/tmp/logs")

    def run_python(*words: str) -> str:
        return hosts.python("host4", *words, env=env, timeout=90).stdout

    document = json.loads(run_python("-m", "runtime", "why", "--json"))
    [culprit] = document["culprits"]
    assert (culprit["worker"], culprit["host"], culprit["line"]) == ("default-1", "host3", 12)
    assert {nan["worker"] for nan in document["non_finite"]} == {"default-1", "default-2"}

    hosts_by_kind: dict[str, list[str]] = {}
    for event in document["events"]:
        hosts_by_kind.setdefault(event["kind"], []).append(event.get("host", ""))
    assert hosts_by_kind["gap"] == hosts_by_kind["host lost"] == ["host1"]
    assert sorted(hosts_by_kind["start"]) == ["host2", "host2", "host3", "host3"]
    assert set(hosts_by_kind["master"]) <= {"host2", "host3"}
    assert len(hosts_by_kind["restart"]) == len(hosts_by_kind["end"]) == 1

    [role] = document["time"]["roles"]
    assert (role["role"], role["restarts"]) == ("default", 1)
    assert ["host1" in problem for problem in document["time"]["problems"]] == [True]

    last_values, [problem] = json.loads(run_python("-c", PRINT_CURVES))
    assert (last_values["default-0"], last_values["default-1"]) == (0, 1)
    assert "host1" in problem
