"""Producers and consumers of a queue are killed at random moments, on the owner's host and on
others.

RUNTIME_TEST_KILLS=n sets how often each of them is killed.
"""

import os
from collections import Counter

import pytest

from tests.support.hosts_job import HostsJob

KILLS = int(os.environ.get("RUNTIME_TEST_KILLS", "4"))
PROGRAM = """
import itertools, os, random, threading
import runtime

def doomed(log):
    '''Return this process's number, whether it is to be killed, and a function to log items.'''
    me = runtime.current_worker().actor_info
    file = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    number, dies = f"{me.rank}.{me.restart_count}", me.restart_count < KILLS
    runtime.DataQueue("q").qsize()  # the owner is there
    if dies:
        threading.Timer(random.Random(log + number).random() / 8, os.kill, (os.getpid(), 9)).start()
    return number, dies, lambda name: os.write(file, f"{name}\\n".encode())

class Owner:
    def __init__(self):
        self.queue = runtime.DataQueue("q", is_master=True, size=8)

def produce():
    queue, (number, dies, note) = runtime.DataQueue("q"), doomed("put")
    for n in itertools.count() if dies else range(50):
        name = f"{number}.{n}"
        queue.put((name, name.encode() * (300_000 if n % 5 == 0 else 1)))
        note(name)
    runtime.barrier("all is put")
    queue.close()

def consume():
    queue, (_, dies, note) = runtime.DataQueue("q"), doomed("got")
    for name, data in queue:
        note(name)
        assert data == name.encode() * (len(data) // len(name))
    if dies:
        threading.Event().wait()
"""
JOB = """
[roles.owner]
entry = "program:Owner"
driver = false
[roles.producer]
entry = "program:produce"
total = 2
restart = {{ max = {0} }}
[roles.consumer]
entry = "program:consume"
total = 2
restart = {{ max = {0} }}
"""


@pytest.mark.parametrize(
    "where",
    ["localhost", "host1 role=owner\nhost2 role=producer\nhost3 role=consumer"],
    ids=["one host", "three hosts"],
)
def test_no_item_is_given_twice_and_none_is_lost_but_in_a_killed_hand(hosts, tmp_path, where):
    (tmp_path / "program.py").write_text(f"KILLS = {KILLS}{PROGRAM}")
    (tmp_path / "job.toml").write_text(JOB.format(KILLS))
    (tmp_path / "hosts").write_text(where)
    job = HostsJob(hosts, "--hostfile", "hosts", "--job", "job.toml", cwd=tmp_path)
    try:
        assert job.wait(120 + 5 * KILLS) == 0, job.describe()
        job.assert_nothing_left()
    finally:
        job.close()
    put, got = ((tmp_path / log).read_text().split() for log in ("put", "got"))
    assert [name for name, times in Counter(got).items() if times > 1] == []
    assert len(put) >= 100
    # A consumer can die between the return of `get` and its note, and a producer likewise.
    lost, unnoted = set(put) - set(got), set(got) - set(put)
    print(f"{len(put)} put, {len(lost)} lost and {len(unnoted)} not noted in {4 * KILLS} kills")
    assert max(len(lost), len(unnoted)) <= 2 * KILLS
