"""A server on another host than its client: over ssh, and after the loss of its host."""

import re

from tests.support.hosts_job import HostsJob
from tests.support.http_server import CLIENT, JOB

BEATS = {
    "RUNTIME_COORDINATOR_HEARTBEAT_INTERVAL_MS": "200",
    "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS": "4000",
}


def test_a_client_follows_its_server_to_a_spare(hosts, write, tmp_path):
    write("job.toml", JOB)
    write("client.py", CLIENT)
    write("hosts", "host1 role=client\nhost2 role=llm\nhost3\n")
    stay = write("stay", "")
    options = ("--hostfile", "hosts", "--spares", "1", "--job", "job.toml")
    job = HostsJob(hosts, *options, cwd=tmp_path, env=BEATS)

    def wait_for_answer(host, incarnation):
        answer = rf"http://{hosts.address(host)}:\d+ says llm-0 {incarnation}"
        job.wait_until(lambda: re.search(answer, job.out), answer, 120)

    try:
        wait_for_answer("host2", 0)
        hosts.kill("host2")
        wait_for_answer("host3", 1)
        stay.unlink()
        assert job.wait() == 0, job.describe()
        assert "llm has a new URL, so client-0 must start again" in job.err
        job.assert_nothing_left()
    finally:
        job.close()
