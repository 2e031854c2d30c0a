"""Take locks, ask for servers and follow the master, in a job of threads."""

import asyncio

import pytest

from runtime import MisuseError, Timeout
from runtime.control import server_urls
from runtime.control.broadcasts import ListLoadMethods
from runtime.control.public import ask_sync, get_client, lock, lock_async
from tests.unit.control.threaded_job import WAIT_S, ThreadedJob


@pytest.fixture
def job():
    with ThreadedJob(w=2) as job:
        yield job


def take_lock(timeout=WAIT_S):
    with lock("door", timeout) as number:
        return number


def test_a_lock_is_held_until_its_block_ends_in_any_way(job):
    async def take_lock_async():
        async with lock_async("door") as number:
            return number

    with lock("door") as number, pytest.raises(Timeout, match="'door' is held by w-0"):
        job["w-1"].run(take_lock, timeout=0.01)
    assert number == 1
    with pytest.raises(ZeroDivisionError), lock("door"):
        raise ZeroDivisionError
    earlier = asyncio.run(take_lock_async())
    assert job["w-1"].run(take_lock) == earlier + 1


def test_only_a_newer_master_is_followed(job):
    client = get_client()

    async def switch(view, host):
        return client.switch_master(view, client.address._replace(host=host))

    view = client.view + 1
    assert job.loop.submit(switch(view, "elected")).result(WAIT_S)
    assert not job.loop.submit(switch(view, "stale")).result(WAIT_S)
    master = client.describe_master()
    assert (master.id, master.rank, master.host) == ("agent-0", 0, "elected")


def test_the_master_learns_of_each_method_that_is_broadcast(job):
    async def record():
        for method in ("load", "load", "reset"):
            get_client().record_broadcast(["w-1"], method)

    job.loop.submit(record()).result(WAIT_S)
    job.settle()
    assert sorted(ask_sync(ListLoadMethods("w-1"))) == ["load", "reset"]


def test_the_url_of_a_server_is_that_of_rank_0_and_bypasses_the_proxy(monkeypatch):
    def answer(query, timeout, async_name=""):
        return [f"{query.role}:{query.rank}"]

    async def answer_async(query, timeout):
        return answer(query, timeout)

    bypassed = []
    monkeypatch.setattr(server_urls, "ask_sync", answer)
    monkeypatch.setattr(server_urls, "ask_async", answer_async)
    monkeypatch.setattr(server_urls, "bypass_proxy", lambda _, urls: bypassed.extend(urls))
    urls = [server_urls.server_url("a"), asyncio.run(server_urls.server_url_async("b"))]
    assert urls == bypassed == ["a:0", "b:0"]
    with pytest.raises(MisuseError, match="give the name of a role"):
        server_urls.server_urls(0)


def test_a_program_that_has_returned_is_woken_when_the_last_one_has(job):
    first = job.loop.submit(get_client().wait_until_all_returned())
    job.settle()
    assert not first.done()
    job.loop.submit(job["w-1"].context.control.wait_until_all_returned()).result(WAIT_S)
    first.result(WAIT_S)
