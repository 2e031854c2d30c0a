"""A job that outlives hosts: trainers with a process group, rollouts that get weights, and feeders
of a queue.

It trains until the file "enough" is there. Every process says once where it runs.
"""

import os
import time
from contextlib import suppress

import torch
import torch.distributed as dist

import runtime

JOB = """
[roles.trainer]
entry = "tests.support.survivor:train"
kind = "elastic"
nnodes = "2:3"
nproc_per_node = 1
restart = true
[roles.rollout]
entry = "tests.support.survivor:Rollout"
total = 6
driver = false
restart = true
[roles.feeder]
entry = "tests.support.survivor:feed"
total = 3
driver = false
restart = true
"""


class Rollout:
    def setup(self):
        print("up")

    @runtime.rpc
    def load_weights(self, weights):
        time.sleep(0.05)
        return int(weights["w"][-1])


def feed():
    print("up")
    rank = runtime.current_worker().actor_info.rank
    queue = runtime.DataQueue("items", is_master=rank == 1, size=4)
    while True:
        with suppress(runtime.PeerLostError):
            queue.put(rank, version=0)  # With a version, the item may be lost with its host.
        runtime.barrier("fed")


def train():
    queue = runtime.DataQueue("items")
    rollouts = runtime.RoleGroup("rollout").options(retry=3, idempotent=True)
    for step in range(10**6):
        enough = torch.tensor([int(os.path.exists("enough"))])
        if dist.get_rank() == 0:
            assert queue.get(3)
            assert rollouts.broadcast({"w": torch.full((1 << 19,), step)}).result() == [step] * 6
            print(
                f"step {step} of {dist.get_world_size()} in attempt "
                f"{os.environ['RUNTIME_INCARNATION']}"
            )
        dist.all_reduce(enough)
        if enough:
            return
