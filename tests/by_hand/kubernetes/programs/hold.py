"""Hold each step in memory and write none, until the file `finish` exists."""

import time
from contextlib import suppress
from pathlib import Path

import torch
import torch.distributed as dist

import runtime

dist.init_process_group("gloo")
rank = dist.get_rank()
worker = runtime.current_worker()
checkpoints = runtime.CheckpointManager("checkpoints")

state = {"step": 0, "own": torch.tensor([rank, 0])}
with suppress(FileNotFoundError):
    checkpoints.restore(state)
    assert state["own"].tolist() == [rank, state["step"]], state
    print("resumed step", state["step"], flush=True)

while not worker.agree_to_stop():
    must_finish = torch.tensor(int(Path("finish").exists()))
    dist.all_reduce(must_finish)
    if must_finish:
        break
    state["step"] += 1
    state["own"][1] += 1
    checkpoints.save(state, state["step"], durable=False)
    dist.barrier()
    print("held step", state["step"], flush=True)
    time.sleep(0.5)
dist.destroy_process_group()
