"""Dialling many hosts, in fake time: each has its own time, and equal failures share a line."""

import asyncio

import pytest

from runtime.launcher.connections import dial
from runtime.launcher.connections.link import HostsFailed
from runtime.launcher.connections.ssh import DialSettings
from runtime.plan.hosts import HostFailure
from runtime.plan.plan import Host

pytestmark = pytest.mark.looptime


async def test_each_of_200_hosts_has_the_whole_timeout(monkeypatch):
    loop = asyncio.get_running_loop()
    agents_end_at = []

    async def log_in_slowly(attempt, agent_wait_s):
        agents_end_at.append(loop.time() + agent_wait_s)
        await asyncio.sleep(29)
        raise OSError("it has answered")

    monkeypatch.setattr(dial._DialAttempt, "start_remote_agent", log_in_slowly)
    own_host = await asyncio.to_thread(dial.handshake.describe_host)  # It reads files.
    monkeypatch.setattr(dial.handshake, "describe_host", lambda: own_host)
    hosts = [Host(f"h{number}", local=False) for number in range(200)]
    with pytest.raises(HostsFailed) as caught:
        await dial.dial_all(hosts, DialSettings("python", "/", timeout_s=30))
    assert [failure.reason for failure in caught.value.failures] == ["it has answered"] * 200
    assert min(agents_end_at) > loop.time(), "the first agent waits for the last host"


def test_hosts_that_fail_alike_are_counted():
    failures = [HostFailure(f"h{n}", f"connect to host h{n}: refused") for n in range(200)]
    failures.append(HostFailure("odd", "has no interpreter"))
    *similar, odd, summary = str(HostsFailed.from_failures(failures)).splitlines()
    assert (len(similar), odd) == (8, "host odd: has no interpreter")
    assert summary.endswith("h27 and 172 more: the same as host h0")
