"""Programs that are written for Ray go on through a lost host and a move of the master.

The programs in `ray_programs/` make the checks. Each says when its host is to lose power.
"""

from contextlib import closing
from pathlib import Path

import pytest

from tests.support.hosts import OWN_HOME
from tests.support.hosts_job import HostsJob

PROGRAMS = Path(__file__).with_name("ray_programs")
ENV = {
    "HOME": OWN_HOME,
    "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "6000",
}

pytestmark = [pytest.mark.usefixtures("own_homes"), pytest.mark.timeout(400)]


def launch(hosts, tmp_path, *words):
    """Launch a program on three hosts from a fourth. The job is closed by `with`."""
    options = ["--as-ray", "--hosts", "host1,host2,host3", "--connect-timeout=30"]
    return closing(HostsJob(hosts, *options, *words, cwd=tmp_path, launcher="host5", env=ENV))


def lose_host_and_finish(job, host):
    job.wait_until(lambda: f"{host} may go" in job.out, "the program's first part", 180)
    job.hosts.kill(host)
    assert job.wait(180) == 0, job.describe()
    assert "all is well" in job.out, job.describe()
    assert "PeerLostError" not in job.err, job.describe()
    job.assert_nothing_left(within=30)


def test_actors_values_and_groups_meet_a_lost_host(hosts, tmp_path):
    with launch(hosts, tmp_path, PROGRAMS / "lost_host.py") as job:
        lose_host_and_finish(job, "host3")

    # An ordinary host knows the job's end from its own home, without the log folder or the master.
    (outcome,) = (tmp_path / "logs").glob("2*/outcome.json")
    outcome.unlink()
    hosts.cut("host2")
    status = hosts.python("host2", "-m", "runtime", "status", env=ENV)
    assert "finished" in status.stdout


def test_detached_work_outlives_the_host_of_the_master_and_the_driver(hosts, tmp_path):
    with launch(hosts, tmp_path, "--max-restarts=1", PROGRAMS / "master_moves.py") as job:
        lose_host_and_finish(job, "host1")
