"""How the job's record reaches the other agents."""

import asyncio

from runtime.agent.record import RecordKeeper
from runtime.control.directory import NameRecord, RegisterName
from runtime.status import jobs
from runtime.status.records import JobHost, JobRecord, RemoteShell


async def test_the_record_is_shared_as_bytes_and_arrives_whole(tmp_path, monkeypatch):
    """The master copies bytes for each agent, whereas it would have to encode each host."""
    monkeypatch.setenv("HOME", str(tmp_path))
    hosts = tuple(
        JobHost(f"h{n}", "/logs/\udcff", (n, 9), (("t", n),), RemoteShell("python", ("ssh", "h")))
        for n in range(64)
    )
    record = JobRecord("20270101-000000-abcd", "wide", 1.0, hosts, "@agent-0.0")
    loop = asyncio.get_running_loop()
    shared = loop.create_future()
    copied = loop.create_future()
    monkeypatch.setattr(
        jobs, "register_or_extend", lambda job, _: loop.call_soon_threadsafe(copied.set_result, job)
    )

    async def ask(request):
        if isinstance(request, RegisterName):
            return shared.set_result(request.value)
        return NameRecord("", await shared)

    async with RecordKeeper() as first, RecordKeeper() as other:
        first.set_record(record, written=True)
        first.share(ask)
        other.copy_to_this_host(ask, has_joined=False)
        assert await copied == record
    assert isinstance(shared.result(), bytes)
