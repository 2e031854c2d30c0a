"""Define the two jobs of `bench.endurance`. Their steps do no work but the runtime's own."""

from __future__ import annotations

import asyncio
import os
import random
import signal
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist

import runtime

_TRAINER_KILLS_AT = (0.05, 0.1, 0.15)
"""These shares of the run come early, so that the last trainer lives through the second half."""


def _finish_step(step: int, steps: int) -> None:
    """Tell the measuring process the step, and die if a kill is due."""
    # The size of a file is a number that another process can read at any moment.
    os.truncate("step", step)
    kill_steps = [round(share * steps) for share in _TRAINER_KILLS_AT]
    marker = Path(f"killed-at-{step}")
    if step in kill_steps and not marker.exists():
        marker.touch()
        signal.raise_signal(signal.SIGKILL)


def train_sft(config: dict[str, Any]) -> None:
    worker = runtime.current_worker()
    state: dict[str, Any] = {"model": torch.nn.Linear(16, 16), "random": runtime.RandomState()}
    state["step"] = 0
    checkpoints = runtime.CheckpointManager("checkpoints", keep_last_n=3)
    with suppress(FileNotFoundError):  # the first run
        checkpoints.restore(state)

    for step in range(state["step"] + 1, config["steps"] + 1):
        loss = torch.rand(())
        dist.all_reduce(loss)
        print(f"step {step}: loss {loss:.3f}")
        worker.report(step=step, loss=loss.item())
        runtime.barrier(f"step-{step}")
        state["step"] = step
        if step % 10 == 0:
            checkpoints.save(state, step, durable=step % 100 == 0)
        worker.agree_to_stop()
        if dist.get_rank() == 0:
            _finish_step(step, config["steps"])
    checkpoints.wait_sync()


class Mortal:
    @runtime.rpc
    def die(self) -> None:
        signal.raise_signal(signal.SIGKILL)


class Tool(Mortal):
    @runtime.rpc(kill_after=60)
    def double(self, number: int) -> int:
        return 2 * number

    @runtime.rpc
    async def hang(self) -> None:
        await asyncio.Event().wait()


class Rollout(Mortal):
    def __init__(self) -> None:
        self._weights = runtime.WeightReceiver("policy", torch.nn.Linear(64, 64))
        self._tools = runtime.RoleGroup("tool").options(timeout=3600)

    @runtime.rpc
    async def play(self, prompt: int) -> Any:
        """Play an episode. Some meet a timeout, some are filtered, and some return a reference."""
        await self._weights.update_async()
        # New keys would fill their bounded table for longer than this run, and hide any leak.
        await self._tools.options(affinity=prompt % 1000).call_any("double", prompt)
        if prompt % 20 == 0:
            with suppress(runtime.Timeout):
                await self._tools.options(timeout=0.002).call_any("hang")
        if prompt % 13 == 0:
            return None
        tokens = np.ones(round(2 ** random.uniform(6, 21)), np.uint8)
        return runtime.put(tokens) if prompt % 2 else tokens


def train_rl(config: dict[str, Any]) -> None:
    steps = config["steps"]
    model = torch.nn.Linear(64, 64)
    workers = runtime.RoleGroup("rollout").options(timeout=3600)
    tools = runtime.RoleGroup("tool")
    batches = runtime.data.rollouts(
        range(10**7), workers, "play", global_batch_size=4, max_staleness=1
    )
    state: dict[str, Any] = {"model": model, "data": batches, "step": 0}
    checkpoints = runtime.CheckpointManager("checkpoints", keep_last_n=3)
    with suppress(FileNotFoundError):  # the first run
        checkpoints.restore(state)
    weights = runtime.WeightSender("policy", model)
    weights.publish(state["step"])

    for step, batch in zip(range(state["step"] + 1, steps + 1), batches, strict=False):
        for episode in batch:
            if not isinstance(episode, np.ndarray):
                episode.result()
        state["step"] = step
        weights.publish(step)
        checkpoints.save(state, step, durable=step % 100 == 0)
        runtime.current_worker().report(step=step, reward=random.random())
        if step % 100 == 0:
            # An evaluation is a loop of its own.
            list(runtime.data.rollouts([2, 4, 6, 8], workers, "play", global_batch_size=4))
        # Rank 0 of each role lives on, and shows what the deaths of its peers leave behind.
        if step % 1000 == 100:
            tools[1].call("die").exception()
        if step % 1000 == 150:
            workers[1].call("die").exception()
        _finish_step(step, steps)
    checkpoints.wait_sync()
