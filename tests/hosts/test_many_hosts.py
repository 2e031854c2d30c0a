"""A job over twelve hosts runs as over two, and the loss of one of them is told as such."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts import Hosts, make_testbed
from tests.support.hosts_job import SSH, HostsJob
from tests.support.programs import SLEEP_FOR_LONG

COUNT = 12
HEARTBEAT_S = 15
"""All agents share a few cores with each other, and with other tests."""
ALL_TO_ALL = """
import runtime

me = runtime.current_worker().actor_info
runtime.export_rpc_method("host", lambda: me.host)
runtime.barrier("there", timeout=60)
found = runtime.RoleGroup("trainer").call("host").result(timeout=60)
print("hosts", *found, flush=True)
"""

pytestmark = pytest.mark.timeout(240)


@pytest.fixture(scope="module")
def many(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Hosts]:
    with make_testbed(tmp_path_factory.getbasetemp(), COUNT) as hosts:
        yield hosts


def test_every_worker_reaches_every_other_and_a_host_that_loses_power_is_named(
    many: Hosts, tmp_path: Path
) -> None:
    (tmp_path / "train.py").write_text(ALL_TO_ALL + SLEEP_FOR_LONG)
    options = ("--hosts", f"host[1-{COUNT}]", "--role", "trainer", "--connect-timeout", "120")
    env = {"RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": str(HEARTBEAT_S * 1000)}
    job = HostsJob(many, *options, "train.py", cwd=tmp_path, env=env)
    try:
        job.wait_until(lambda: job.out.count("\n") == COUNT, "all answers", 150)
        said = {line.split("hosts ")[1] for line in job.out.splitlines()}
        assert said == {" ".join(many.names)}
        links = {host: len(job.pids(host, SSH)) for host in many.names}
        assert links["host1"] == sum(links.values()) == COUNT - 1

        many.kill("host5")
        assert job.wait(120) == 69, job.describe()
        assert "first trainer rank 4 on host5 cause" in job.box
        job.assert_nothing_left(10)
    finally:
        job.close()
