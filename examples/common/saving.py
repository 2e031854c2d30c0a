"""Save and restore data-parallel training. All ranks save, and all resume at the same step."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from runtime import CheckpointCorrupt, CheckpointManager, RandomState


class Checkpoints:
    """The checkpoints of one run, which hold everything that the next step depends on.

    `more` names further objects that have a `state_dict`, such as a data loader.
    """

    def __init__(
        self, out: str, model: nn.Module, optimizer: torch.optim.Optimizer, seed: int, **more: Any
    ) -> None:
        self.folder = Path(out) / "checkpoints"
        self.seed = seed
        self.manager = CheckpointManager(self.folder, keep_last_n=3)
        self.objects = {"model": model, "optimizer": optimizer, **more}

    def save(self, step: int) -> None:
        """Copy the state in memory and return. It is written while training continues."""
        state = {**self.objects, "seed": self.seed, "random": RandomState()}
        self.manager.save(state, step)

    def restore(self, steps: int) -> int | None:
        """Restore the newest intact checkpoint. Return its step, or None if there is none."""
        # Rank 0 chooses for all, so that the ranks cannot disagree.
        choice: list[int | None] = [None]
        if dist.get_rank() == 0:
            choice[0] = self.find_newest_step()
        dist.broadcast_object_list(choice)
        step = choice[0]
        if step is None:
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
        if torch.is_tensor(state["random"]):  # Older checkpoints have only torch's generator.
            torch.set_rng_state(state["random"])
        else:
            RandomState().load_state_dict(state["random"])
        return step

    def find_newest_step(self) -> int | None:
        """Return the step of the newest checkpoint that is not corrupt, or None."""
        for step in reversed(self.manager.list_checkpoints_sync()):
            try:
                self.manager.verify_sync(step)
                return step
            except CheckpointCorrupt as error:
                print(f"step {step} is passed over: {error}", flush=True)
        print("no checkpoint yet: starting at step 0", flush=True)
        return None

    def start_anew(self) -> None:
        """Delete the checkpoints of an earlier run, which `--resume` would otherwise pick up."""
        for step in self.manager.list_checkpoints_sync():
            self.manager.delete_sync(step)
