"""Producers and consumers of a queue are killed at random moments, on the owner's host and on
others.

RUNTIME_TEST_KILLS=n sets how often each of them is killed.
"""

import os

import pytest

from tests.support.hosts_job import HostsJob

KILLS = int(os.environ.get("RUNTIME_TEST_KILLS", "4"))
PROGRAM = """
import contextlib, itertools, os, random, threading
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
    items = queue if LOOPS else (queue.get()[0] for _ in itertools.count())
    with contextlib.suppress(runtime.Closed):
        for name, data in items:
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
THREE_HOSTS = "host1 role=owner\nhost2 role=producer\nhost3 role=consumer"


@pytest.mark.parametrize(
    ("where", "loops"),
    [("localhost", True), ("localhost", False), (THREE_HOSTS, True), (THREE_HOSTS, False)],
    ids=["one host, loop", "one host, get", "three hosts, loop", "three hosts, get"],
)
def test_a_loop_loses_no_item_and_a_get_repeats_none(hosts, tmp_path, where, loops):
    (tmp_path / "program.py").write_text(f"KILLS = {KILLS}\nLOOPS = {loops}{PROGRAM}")
    (tmp_path / "job.toml").write_text(JOB.format(KILLS))
    (tmp_path / "hosts").write_text(where)
    job = HostsJob(hosts, "--hostfile", "hosts", "--job", "job.toml", cwd=tmp_path)
    try:
        assert job.wait(120 + 5 * KILLS) == 0, job.describe()
        job.assert_nothing_left()
    finally:
        job.close()
    put, got = ((tmp_path / log).read_text().split() for log in ("put", "got"))
    assert len(put) >= 100
    lost = set(put) - set(got)
    repeat_count = len(got) - len(set(got))
    # A killed consumer's loop gives its item back, but the item of a `get` dies with it.
    kill_count = 2 * KILLS
    assert len(lost) <= (0 if loops else kill_count)
    assert repeat_count <= (kill_count if loops else 0)
    # A producer can die between the return of `put` and its note.
    assert len(set(got) - set(put)) <= kill_count
