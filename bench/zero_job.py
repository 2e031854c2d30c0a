"""A job that takes turns between an in-memory checkpoint of ZeRO and DeepSpeed's own save."""

from __future__ import annotations

import json
import shutil
import sys
import time
from functools import partial
from pathlib import Path

import deepspeed
import torch
import torch.distributed as dist

import runtime
from runtime.integrations.deepspeed import DeepSpeedState

WIDTH = 1024
MIB_PER_LAYER = 12
"""The size of a layer's master weights with their two moments."""
WARM_UP_TURNS = 2
"""In these, the two copies of the state get their memory."""


def make_trained_engine(stage: int, mib: int) -> deepspeed.DeepSpeedEngine:
    layers = [torch.nn.Linear(WIDTH, WIDTH) for _ in range(mib // MIB_PER_LAYER + 1)]
    model = torch.nn.Sequential(*layers)
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "bf16": {"enabled": True},
        "zero_optimization": {"stage": stage, "reduce_bucket_size": 10_000_000},
    }
    adam = torch.optim.AdamW(model.parameters())
    engine, *_ = deepspeed.initialize(model=model, optimizer=adam, config=config)
    engine.backward(engine(torch.ones(1, WIDTH, dtype=torch.bfloat16)).sum())
    engine.step()
    return engine


def main(mib: int, turns: int) -> None:
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled.
    deepspeed.init_distributed("gloo")
    seconds: dict[str, dict[str, list[float]]] = {"runtime": {}, "DeepSpeed": {}}
    for stage in (2, 3):
        name = f"ZeRO-{stage}"
        engine = make_trained_engine(stage, mib)
        state = {"engine": DeepSpeedState(engine)}
        checkpoints = runtime.CheckpointManager(name)
        for step in range(WARM_UP_TURNS + turns):
            saves = {
                "runtime": partial(checkpoints.save, state, step, durable=False),
                "DeepSpeed": partial(engine.save_checkpoint, f"{name}-own", tag=str(step)),
            }
            for side, save in saves.items():
                dist.barrier()
                began = time.perf_counter()
                save()
                dist.barrier()
                if step >= WARM_UP_TURNS:
                    seconds[side].setdefault(name, []).append(time.perf_counter() - began)
            if dist.get_rank() == 0:
                shutil.rmtree(f"{name}-own")
        checkpoints.drop_held_steps()
    if dist.get_rank() == 0:
        Path("figures.json").write_text(json.dumps(seconds))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
