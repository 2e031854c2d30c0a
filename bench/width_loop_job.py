"""Run the manual's loop of asynchronous RL, with FSDP2 trainers and engines that use `load=`.

Sleeps stand for training and generation. The job fails if an engine has a wrong or a stale weight,
or if a prompt is not trained exactly once.
"""

from __future__ import annotations

import asyncio
import random
import time
from contextlib import suppress
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import runtime
from bench import width_counts
from bench.width_loop import AFTER, BEFORE, LAYER_COUNT, MAX_STALENESS, Loop
from bench.width_model import EngineModel, make_weight

_DURABLE_EVERY = 5


def read_loop() -> Loop:
    return Loop(**runtime.current_worker().job_info.user_config)


class Engine:
    """An engine of one rank, with in-flight updates."""

    def __init__(self) -> None:
        width_counts.start_counting()
        self._loop = read_loop()
        self._model = EngineModel(LAYER_COUNT, self._loop.side)
        self._receiver = runtime.WeightReceiver("policy", load=self._model.load, pause_mode="keep")
        self._is_right_by_version: dict[int, bool] = {}

    @runtime.rpc
    async def generate(self, prompt: int) -> dict[str, Any]:
        version = await self._receiver.update_async()
        if version not in self._is_right_by_version:
            self._is_right_by_version[version] = self._model.has_version(version)
        await asyncio.sleep(random.Random(prompt).uniform(0, self._loop.longest_call_s))
        # An exception would not end the job, since `rollouts` tries a failed prompt again.
        is_right = self._is_right_by_version[version]
        return {"prompt": prompt, "version": version, "is_right": is_right}

    @runtime.rpc
    async def update(self) -> None:
        await self._receiver.update_async()

    @runtime.rpc
    async def write_counts(self, label: str) -> None:
        width_counts.write_counts(label)


def make_model_and_optimizer(side: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return a sharded model with version 0 of the weights, and an AdamW that has its moments."""
    layers = [nn.Linear(side, side, bias=False) for _ in range(LAYER_COUNT)]
    model = fully_shard(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())
    for parameter in model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    optimizer.step()
    set_weights(model, 0)
    return model, optimizer


def set_weights(model: nn.Module, version: int) -> None:
    for number, parameter in enumerate(model.parameters()):
        whole = make_weight(number, version, len(parameter))
        own_rows = whole.chunk(dist.get_world_size())[dist.get_rank()]
        parameter.to_local().detach().copy_(own_rows)


def check_batch(batch: list[dict[str, Any]], step: int) -> None:
    oldest_allowed = step - 1 - MAX_STALENESS
    for result in batch:
        if not result["is_right"] or result["version"] < oldest_allowed:
            raise RuntimeError(f"step {step} has a result from wrong or stale weights: {result}")


def write_all_counts(label: str, engines: runtime.RoleGroup) -> None:
    """Have every trainer and every engine write its counts, before any trainer continues."""
    width_counts.write_counts(label)
    if dist.get_rank() == 0:
        engines.call("write_counts", label).result()
    dist.barrier()


def train() -> None:
    width_counts.start_counting()
    loop = read_loop()
    model, optimizer = make_model_and_optimizer(loop.side)
    engines = runtime.RoleGroup("engine").options(timeout=600)
    prompts = range(loop.batch_size * loop.steps)
    batches = runtime.data.rollouts(
        prompts, engines, "generate", global_batch_size=loop.batch_size, max_staleness=MAX_STALENESS
    )
    state = {"model": model, "optimizer": optimizer, "data": batches, "step": 0, "trained": []}
    checkpoints = runtime.CheckpointManager("checkpoints", keep_last_n=2)
    with suppress(FileNotFoundError):
        checkpoints.restore(state)

    sender = runtime.WeightSender("policy", model)
    sender.publish(state["step"])
    # An engine that starts late would otherwise fetch its first version in a counted step.
    if dist.get_rank() == 0:
        engines.call("update").result()

    label_by_step = {loop.warm_up_steps: BEFORE, loop.warm_up_steps + loop.steady_steps: AFTER}
    for step, batch in enumerate(batches, start=state["step"] + 1):
        check_batch(batch, step)
        time.sleep(loop.step_s)
        dist.barrier()
        set_weights(model, step)
        if step in label_by_step:
            write_all_counts(label_by_step[step], engines)
        sender.publish(step)
        state["step"] = step
        state["trained"] += [result["prompt"] for result in batch]
        checkpoints.save(state, step, durable=step % _DURABLE_EVERY == 0)
        runtime.current_worker().report(step=step)
    checkpoints.wait_sync()

    if sorted(state["trained"]) != list(prompts):
        raise RuntimeError("a prompt was lost, or trained twice")
