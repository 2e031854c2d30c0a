"""Jobs on two guests that have their home, the package and the checkpoints on real NFS.

`tox -e nfs` runs these tests. The file's name keeps any other run of pytest from doing so.
"""

import os
import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.by_hand.nfs.guests import NUMBERS, Guests

TIMEOUT_S = 600
LAUNCH = "peer-runtime launch --hosts node1:1,node2:1 --shutdown-timeout 60"

pytestmark = pytest.mark.timeout(2400)


@pytest.fixture(scope="module")
def guests() -> Iterator[Guests]:
    state = Path(os.environ["GUESTS_FOLDER"])
    nfs_options = os.environ.get("NFS_OPTIONS", "vers=4.2")
    guests = Guests(state, nfs_options)
    guests.make_network()
    try:
        guests.boot(*NUMBERS)
        yield guests
    finally:
        guests.kill_all()


def wait_for_step(guests: Guests, pattern: str) -> int:
    """Wait until what train.py records matches `pattern`, and return the highest such step."""
    deadline = time.monotonic() + TIMEOUT_S
    while True:
        progress = guests.run("login", "cat /export/home/ml/training/progress-* || true")
        if steps := re.findall(pattern, progress):
            return max(map(int, steps))
        assert time.monotonic() < deadline, progress
        time.sleep(20)  # Each login by ssh takes seconds from the NFS server.


def test_the_first_step_is_seen_at_once_on_the_other_host(guests: Guests) -> None:
    output = guests.run("node1", f"mkdir first && cd first && {LAUNCH} ../first_step.py")
    assert "node1 loaded the first step" in output
    assert "node2 loaded the first step" in output


def test_a_job_outlives_a_host_takes_it_back_and_stops(guests: Guests) -> None:
    # A guest that gets little of the processor must not count as lost.
    setting = "RUNTIME_COORDINATOR_HEARTBEAT_TIMEOUT_MS=60000"
    launch = f"{setting} {LAUNCH} --detach --nnodes 1:2 --log-dir logs ../train.py"
    guests.run("node1", f"mkdir training && cd training && {launch}")
    wait_for_step(guests, r"saved step (3) on 2 ranks")
    saved = wait_for_step(guests, r"saved step (\d+) on 2 ranks")

    guests.kill("node2")
    guests.boot("node2")
    assert wait_for_step(guests, r"resumed step (\d+) on 1 ranks") >= saved

    saved = wait_for_step(guests, r"saved step (\d+) on 1 ranks")
    guests.run("node2", "nohup peer-runtime join train >join.log 2>&1 &")
    resumed = wait_for_step(guests, r"resumed step (\d+) on 2 ranks")
    assert resumed >= saved
    wait_for_step(guests, rf"saved step ({resumed + 1}) on 2 ranks")

    print(guests.run("login", "peer-runtime stop train"))
    for host in ("node1", "node2"):
        guests.run(host, "while pgrep --uid ml 'runtime|python'; do sleep 0.5; done")
    saved = wait_for_step(guests, r"saved step (\d+)")
    assert f"saved step {saved} " in guests.run("login", "peer-runtime logs train")
    listing = guests.run("node2", "peer-runtime ckpt ls training/checkpoints")
    kept_steps = [int(step) for step in re.findall(r"(?m)^ *(\d+) ", listing)]
    assert len(kept_steps) == 2, listing
    assert max(kept_steps) >= saved
    print(guests.run("node2", "peer-runtime ckpt verify training/checkpoints"))
