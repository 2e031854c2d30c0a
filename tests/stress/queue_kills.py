"""Kill a queue's owner and its producers at seeded moments, and check that no item is lost quietly.

Two producers fill a queue that a service owns, and a reader writes each item down. A producer
resumes after its last completed put, so only the queue can make up for an item that it has lost.
"""

import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import runtime

ROOT = Path(__file__).parents[2]
_PRODUCER_COUNT = 2
_ITEM_COUNT = 150
_KILL_COUNT = 3
_LARGE_BYTES = 200_000
_JOB = f"""
[roles.owner]
entry = "tests.stress.queue_kills:own"
driver = false
restart = {{ max = {_KILL_COUNT} }}
[roles.producer]
entry = "tests.stress.queue_kills:produce"
total = {_PRODUCER_COUNT}
restart = {{ max = {_KILL_COUNT} }}
[roles.reader]
entry = "tests.stress.queue_kills:read"
"""


def run_round(folder, seed, *, kills_producers, transport="auto"):
    """Run one job. Return its faults, whether it has failed for lost items, and its output."""
    folder.mkdir()
    (folder / "job.toml").write_text(_JOB)
    command = [sys.executable, "-m", "runtime", "launch", "--job", "job.toml", "--timeout", "120"]
    command += ["--transport", transport, "--log-dir", "logs"]
    env = {"PYTHONPATH": str(ROOT), "HOME": str(folder), "STRESS_SEED": seed}
    env["STRESS_VICTIMS"] = "owner producer" if kills_producers else "owner"
    ended = subprocess.run(
        command, cwd=folder, env=os.environ | env, capture_output=True, text=True
    )
    output = ended.stdout + ended.stderr

    has_reported_loss = ended.returncode == 1 and "has lost items" in output
    if has_reported_loss and kills_producers:
        return [], True, output
    if ended.returncode:
        return [f"the job has ended with {ended.returncode}"], False, output
    counts = Counter(_read_lines(folder / "read"))
    put = [f"{rank}.{number}" for rank in range(_PRODUCER_COUNT) for number in range(_ITEM_COUNT)]
    faults = [f"item {name} never came" for name in put if name not in counts]
    # Each death may repeat an item once.
    death_count = len(_read_lines(folder / "kills"))
    faults += [f"item {name} came {n} times" for name, n in counts.items() if n > death_count + 1]
    return faults, False, output


def _read_lines(path):
    return path.read_text().split() if path.exists() else []


def _append_line(path, text):
    with open(path, "a") as file:
        print(text, file=file)


def _make_rng():
    me = runtime.current_worker().actor_info
    return random.Random(f"{os.environ['STRESS_SEED']} {me.name} {me.restart_count}")


def _kill_later(rng):
    me = runtime.current_worker().actor_info
    if me.role not in os.environ["STRESS_VICTIMS"] or me.restart_count == _KILL_COUNT:
        return

    def kill():
        _append_line("kills", me.name)
        os.kill(os.getpid(), signal.SIGKILL)

    killer = threading.Timer(rng.random() * 0.4, kill)
    killer.daemon = True
    if me.role == "owner" or rng.random() < 0.4:
        killer.start()


def _make_data(name):
    is_large = name.endswith("7")
    return name.encode() * (_LARGE_BYTES if is_large else 1)


def own():
    rng = _make_rng()
    queue = runtime.DataQueue("items", is_master=True, size=rng.choice([1, 8, 64]))
    while not queue.statistics().got_total:
        time.sleep(0.01)
    _kill_later(rng)
    threading.Event().wait()


def produce():
    rng = _make_rng()
    rank = runtime.current_worker().actor_info.rank
    queue = runtime.DataQueue("items")
    queue.qsize()
    _kill_later(rng)
    number = max(map(int, _read_lines(Path(f"put-{rank}"))), default=0)
    while number < _ITEM_COUNT:
        end = min(number + rng.randint(1, 3), _ITEM_COUNT)
        names = [f"{rank}.{each}" for each in range(number, end)]
        queue.put(*[(name, _make_data(name)) for name in names])
        _append_line(f"put-{rank}", end)
        number = end
    queue.close()


def read():
    rng = _make_rng()
    queue = runtime.DataQueue("items")
    while True:
        is_leased = rng.random() < 0.5
        try:
            items = queue.get(rng.randint(1, 4), lease=is_leased)
        except runtime.Closed as error:
            if error.drained:
                return
            raise
        for item in items:
            time.sleep(0.003)
            name, data = item.value if is_leased else item
            assert data == _make_data(name)
            _append_line("read", name)
            if is_leased:
                item.ack()
