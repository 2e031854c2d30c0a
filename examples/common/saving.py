"""Checkpoints of data-parallel training. All ranks save, and all go on from the same step."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from runtime import CheckpointCorrupt, CheckpointManager


class Checkpoints:
    """Keeps all that the next step depends on. `more`: other objects with a `state_dict`."""

    def __init__(
        self, out: str, model: nn.Module, optimizer: torch.optim.Optimizer, seed: int, **more: Any
    ) -> None:
        self.folder, self.seed = Path(out) / "checkpoints", seed
        self.manager = CheckpointManager(self.folder, keep_last_n=3)
        self.objects = {"model": model, "optimizer": optimizer, **more}

    def save(self, step: int) -> None:
        """Returns after a copy in memory; the writing happens beside the training."""
        self.manager.save(
            {**self.objects, "seed": self.seed, "random": torch.get_rng_state()}, step
        )

    def restore(self, steps: int) -> int | None:
        """Go on from the newest checkpoint that is whole. Gives its step, None where there is none."""
        chosen = [self.newest() if dist.get_rank() == 0 else None]
        dist.broadcast_object_list(chosen)
        if (step := chosen[0]) is None:
            return None
        if any(self.folder.glob(f"checkpoint-{step}.ckpt*")):  # format 1: the bytes of torch.save
            state = torch.load(io.BytesIO(self.manager.load_sync(step)), weights_only=True)
            for name in self.objects.keys() & state.keys():
                self.objects[name].load_state_dict(state[name])
        else:
            state = self.manager.restore({**self.objects, "seed": None, "random": None}, step)
        if state["seed"] != self.seed or step > steps:
            raise ValueError(
                f"the checkpoint has seed {state['seed']} and step {step}: "
                f"it cannot be gone on from with seed {self.seed} to step {steps}"
            )
        torch.set_rng_state(state["random"])
        return step

    def newest(self) -> int | None:
        for step in reversed(self.manager.list_checkpoints_sync()):
            try:
                self.manager.verify_sync(step)
                return step
            except CheckpointCorrupt as error:
                print(f"step {step} is passed over: {error}", flush=True)
        print("no checkpoint yet: starting at step 0", flush=True)
        return None

    def start_anew(self) -> None:
        """Remove what an earlier run left in the same place: `--resume` would go on from that."""
        for step in self.manager.list_checkpoints_sync():
            self.manager.delete_sync(step)
