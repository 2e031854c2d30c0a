"""The steps of real DDP and FSDP2 on gloo, and their slow rank, are found in watchers' answers."""

from __future__ import annotations

import json

import pytest

from tests.support.programs import SHARE_TORCH

pytestmark = pytest.mark.timeout(300)

STEP_COUNT = 12

# Rank 1 is slow. Rank 0 evaluates now and then, which takes longer still.
TRAIN = f"""
import json, statistics, time
import torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.device_mesh import DeviceMesh
import runtime
from tests.support import watchers
from tests.support.simulated_arrivals import HostArrivals, measure_steps

NAMES = ("t-0", "t-1")

def train_and_measure(model, group):
    for step in range({STEP_COUNT}):
        time.sleep(0.2 * (rank == 1))
        model(torch.ones(2, 8)).sum().backward()
        if step % 4 == 3:
            dist.all_reduce(torch.ones(1), group=group)
            time.sleep(0.4 * (rank == 0))
            dist.barrier(group)
    arrivals = watchers.fetch_arrivals(runtime.current_worker()._spec)
    answers = [None, None]
    own = [each for each in arrivals if each.group.name == group.group_name]
    dist.all_gather_object(answers, own)
    (steps,) = measure_steps({{"h": HostArrivals(dict(zip(NAMES, answers)))}}, {{}}).values()
    delays = [
        statistics.median(step.delays.get((name, "h"), 0) for step in steps) for name in NAMES
    ]
    return len(steps), delays

def make_model():
    layers = [torch.nn.Linear(64, 64) for _ in range(6)]
    return torch.nn.Sequential(torch.nn.Linear(8, 64), *layers, torch.nn.Linear(64, 3))

dist.init_process_group("gloo")
rank = dist.get_rank()
found = {{}}

group = dist.new_group()
ddp = torch.nn.parallel.DistributedDataParallel(
    make_model(), process_group=group, bucket_cap_mb=0.02
)
found["ddp"] = train_and_measure(ddp, group)

group = dist.new_group()
model = make_model()
for module in (*model[1:-1], model):
    fully_shard(module, mesh=DeviceMesh.from_group(group, "cpu"))
found["fsdp"] = train_and_measure(model, group)

if rank == 0:
    with open("found.json", "w") as file:
        json.dump(found, file)
dist.destroy_process_group()
"""


def test_steps_and_the_slow_rank_are_found_with_ddp_and_fsdp(launch, write, tmp_path):
    job = launch(*SHARE_TORCH, "-n", "2", write("train.py", TRAIN))
    assert job.wait(240) == 0, job.describe()
    found = json.loads((tmp_path / "found.json").read_text())
    assert list(found) == ["ddp", "fsdp"]
    for step_count, (delay_of_rank_0, delay_of_rank_1) in found.values():
        # A step lies between two boundaries, and DDP has other buckets in its first step.
        assert STEP_COUNT - 2 <= step_count < STEP_COUNT
        assert delay_of_rank_1 > delay_of_rank_0
