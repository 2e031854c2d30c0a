"""The search for a job whose first hosts are gone.

A host is a home folder of its own, and a shell takes the place of ssh. A host without that folder
is switched off.
"""

import asyncio
import os
import sys

import pytest

from runtime.base.version import VERSION
from runtime.launcher.admin import job_client
from runtime.launcher.admin.host_search import find_admin_host
from runtime.processes import proctable
from runtime.status import jobs
from runtime.status.records import JobHost, JobRecord, RemoteShell

LOG_IN = 'export HOME="{}/$1"; [ -d "$HOME" ] || exit 255; exec sh -c "$2"'


class Cluster:
    def __init__(self, folder):
        self._folder = folder

    def make_job(self, *names, lost=(), runs_on=None):
        """Return a record whose first two hosts were launched, and whose others have joined."""
        hosts = [
            JobHost(
                name,
                "~/logs",
                process=proctable.identify_own_process() if name == runs_on else (os.getpid(), 1),
                way=RemoteShell(
                    sys.executable, ("sh", "-c", LOG_IN.format(self._folder), "--", name)
                ),
                machine=name,
                lost=name in lost,
                joined=number >= 2,
            )
            for number, name in enumerate(names)
        ]
        return JobRecord("j", "train", 0.0, tuple(hosts), "@agent-0.a", is_open=True)

    async def boot(self, name, record=None):
        """Switch a host on, with the job's logs and perhaps a record."""
        await asyncio.to_thread(os.makedirs, self._folder / name / "logs")
        if record is not None:
            await asyncio.to_thread(jobs.register, record, str(self._folder / name / ".runtime"))


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path / "login"))
    return Cluster(tmp_path)


async def test_the_records_of_masters_lead_to_the_host_that_runs_the_job(cluster):
    launched = cluster.make_job("h1", "h2")
    await cluster.boot("login", launched)
    await cluster.boot("h1", cluster.make_job("h1", "h2", "h3"))
    await cluster.boot("h3", cluster.make_job("h1", "h2", "h3", "h4", lost=["h1"], runs_on="h4"))
    await cluster.boot("h4")
    assert (await find_admin_host(launched)).name == "h4"
    stored = await asyncio.to_thread(jobs.read, "j")
    assert stored.host_names == ["h1", "h2", "h3", "h4"]


async def test_a_job_is_lost_only_when_every_host_that_could_have_it_has_answered(cluster):
    launched = cluster.make_job("h1", "h2")
    await cluster.boot("h1", cluster.make_job("h1", "h2", "h3"))
    await cluster.boot("h2")
    seen = await job_client.query_state(launched)
    assert seen.stage == "unknown"
    assert "h3 cannot be asked" in seen.reason
    assert "status j --host HOST" in seen.reason

    await cluster.boot("h3", cluster.make_job("h1", "h2", "h3"))
    assert (await job_client.query_state(launched)).stage == "lost"


async def test_a_first_host_that_has_lost_its_record_proves_nothing(cluster):
    await cluster.boot("h1")
    await cluster.boot("h2")
    seen = await job_client.query_state(cluster.make_job("h1", "h2"))
    assert seen.stage == "unknown"
    assert "the job's files are gone on h1" in seen.reason


async def test_a_job_that_nobody_has_joined_is_lost_with_its_first_host(cluster):
    launched = cluster.make_job("h1", "h2")
    await cluster.boot("h1", launched)
    assert (await job_client.query_state(launched)).stage == "lost"


async def test_a_running_job_of_another_version_is_named_as_such(cluster):
    await cluster.boot("h1")
    seen = await job_client.query_state(
        cluster.make_job("h1", runs_on="h1")._replace(version="0.1.0")
    )
    assert seen.stage == "unknown"
    assert f"job j on h1 has peer-runtime 0.1.0, but this program has {VERSION}" in seen.reason
