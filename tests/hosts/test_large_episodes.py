"""An RL loop on three hosts whose episodes carry 8 MiB of pixels, through a kill and a cut link.

host1 generates. host2 and host3 have two trainer ranks each, and every rank reads every episode, as
tensor-parallel ranks do. Half of the episodes pass through rank 0, and half go by `runtime.put`.
"""

import json
import time
from contextlib import closing

import pytest

from tests.support.hosts_job import HostsJob

EPISODE_BYTES = 8 << 20
BATCH_SIZE = 4
STEPS = 8
COUNTED_STEPS = 3
"""The traffic is counted when so many steps are done. In the next one, a rank is killed."""
STEPS_BEFORE_CUT = 5
CUT_S = 3
LIMIT_S = 200

PROGRAM = f"""
import json, os, signal, time
from contextlib import suppress
from pathlib import Path

import numpy
import torch.distributed as dist

import runtime


def make_pixels(prompt):
    words = numpy.random.SFC64(prompt).random_raw({EPISODE_BYTES} // 8)
    return words.view(numpy.uint8).reshape(-1, 1024, 4)


class Rollout:
    @runtime.rpc
    def play(self, prompt):
        pixels = make_pixels(prompt)
        return prompt, runtime.put(pixels) if prompt % 2 else pixels


def wait_for_test(name):
    dist.barrier()
    Path(name + ".reached").touch()
    while not Path(name + ".passed").exists():
        time.sleep(0.02)


def die_while_reading(future):
    Path("killed").touch()
    with suppress(TimeoutError):
        future.result(0.005)
    os.kill(os.getpid(), signal.SIGKILL)


def train():
    rank = dist.get_rank()
    batches = runtime.data.rollouts(
        range({STEPS * BATCH_SIZE}),
        runtime.RoleGroup("rollout"),
        "play",
        global_batch_size={BATCH_SIZE},
        max_staleness=1,
    )
    state = dict(data=batches, trained=[], step=0)
    checkpoints = runtime.CheckpointManager("checkpoints")
    with suppress(FileNotFoundError):
        checkpoints.restore(state)

    for batch in batches:
        for prompt, pixels in batch:
            if isinstance(pixels, runtime.Future):
                if rank == 2 and state["step"] == {COUNTED_STEPS} and not Path("killed").exists():
                    die_while_reading(pixels)
                pixels = pixels.result()
            # An exception would only restart the ranks, and the second try might be right.
            if not numpy.array_equal(pixels, make_pixels(prompt)):
                Path(f"wrong-pixels.{{prompt}}.{{rank}}").touch()
            state["trained"].append(prompt)
        dist.barrier()  # This stands for the reduction of the gradients.
        state["step"] += 1
        checkpoints.save(state, state["step"])
        checkpoints.wait_sync()
        if state["step"] == {COUNTED_STEPS}:
            wait_for_test("count")
        if state["step"] == {STEPS_BEFORE_CUT}:
            wait_for_test("cut")

    wait_for_test("end")
    restarts = runtime.current_worker().actor_info.restart_count
    Path(f"trained.{{rank}}").write_text(json.dumps([restarts, state["trained"]]))
"""

JOB = """
[roles.trainer]
entry = "program:train"
kind = "elastic"
total = 4
restart = { max = 3 }

[roles.rollout]
entry = "program:Rollout"
total = 2
driver = false
"""

HOSTS = """
host1 slots=2 role=rollout
host2 slots=2 role=trainer
host3 slots=2 role=trainer
"""


@pytest.mark.timeout(600)
def test_each_prompt_is_trained_once_with_its_pixels(hosts, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "hosts").write_text(HOSTS)

    def count_received_episodes(host):
        counter = hosts.path(host, "/sys/class/net/eth0/statistics/rx_bytes")
        return int(counter.read_text()) / EPISODE_BYTES

    at_start = {host: count_received_episodes(host) for host in ("host2", "host3")}
    with closing(HostsJob(hosts, "--hostfile=hosts", "--job=job.toml", cwd=tmp_path)) as job:
        job.wait_until((tmp_path / "count.reached").exists, "the first steps", LIMIT_S)
        received = {host: count_received_episodes(host) - at_start[host] for host in at_start}
        (tmp_path / "count.passed").touch()

        job.wait_until((tmp_path / "cut.reached").exists, "the steps after the kill", LIMIT_S)
        at_pause = count_received_episodes("host3")
        (tmp_path / "cut.passed").touch()
        job.wait_until(lambda: count_received_episodes("host3") > at_pause + 0.1, "pixels", LIMIT_S)
        hosts.cut("host3", "host1")
        hosts.cut("host3", "host2")
        time.sleep(CUT_S)
        hosts.heal()
        (tmp_path / "end.passed").touch()

        assert job.wait(LIMIT_S) == 0, job.describe()
        job.assert_nothing_left(within=30)

    assert list(tmp_path.glob("wrong-pixels.*")) == []
    for rank in range(4):
        restarts, trained = json.loads((tmp_path / f"trained.{rank}").read_text())
        assert trained == list(range(STEPS * BATCH_SIZE))
        assert restarts == 1, f"only the kill may restart the ranks{job.describe()}"

    # Rank 0 may also have the next batch's episodes that pass through it. If each rank fetched for
    # itself, a host would get six episodes more.
    counted_episodes = COUNTED_STEPS * BATCH_SIZE
    assert counted_episodes <= received["host2"] < counted_episodes + BATCH_SIZE / 2 + 3
    assert counted_episodes <= received["host3"] < counted_episodes + 3
