"""A subject of the sweep: a tiny model, and how to train it reproducibly."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

from tests.sweep.verdicts import flatten

State = dict[str, Any]
"""What a program saves: the model, its optimizer, and other objects with a `state_dict()`."""


@dataclass(frozen=True)
class Subject:
    make_model: Callable[[], nn.Module]
    forward: Callable[[nn.Module], Any] | None
    """Calls the model with random inputs. Without it, the loss is computed from the weights."""
    make_extras: Callable[[State], State] | None = None
    """Returns further entries of the state, such as a scheduler."""
    after_step: Callable[[State], None] | None = None

    def build(self, seed: int) -> nn.Module:
        """Return a model whose trained weights all depend on the seed."""
        torch.manual_seed(seed)
        model = self.make_model()
        torch.manual_seed(seed)
        # Norms and biases begin as constants, which would hide a tensor that is lost or swapped.
        # The bias of a router is often a buffer, which no optimizer changes.
        for name, tensor in [*model.named_parameters(), *model.named_buffers()]:
            is_bias = name.endswith("_bias") and tensor.is_floating_point()
            if (tensor.requires_grad or is_bias) and not nn.parameter.is_lazy(tensor):
                tensor.data += 0.02 * torch.randn_like(tensor)
        return model

    def build_state(self, seed: int) -> State:
        model = self.build(seed)
        # A fused optimizer pairs elements by their addresses, so it shows a wrong memory layout.
        can_fuse = not any(parameter.is_complex() for parameter in model.parameters())
        optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, fused=can_fuse)
        state = {"model": model, "optimizer": optimizer}
        if self.make_extras is not None:
            state |= self.make_extras(state)
        return state

    def train(self, state: State, steps: range) -> None:
        model = state["model"].train()
        optimizer = state["optimizer"]
        scaler = state.get("scaler") or torch.amp.GradScaler("cpu", enabled=False)
        for step in steps:
            _seed_generators(step)
            scaler.scale(self.compute_loss(model)).backward()
            scaler.step(optimizer)
            scaler.update()
            if self.after_step is not None:
                self.after_step(state)
            optimizer.zero_grad()

    def compute_loss(self, model: nn.Module) -> torch.Tensor:
        """Return a loss that depends on all outputs, and is finite even if some are masked."""
        outputs = self.compute_outputs(model).values() if self.forward else model.parameters()
        trained = [output for output in outputs if output.requires_grad and output.numel()]
        return sum(output.clamp(-9, 9).sin().mean() for output in trained)

    def compute_outputs(self, model: nn.Module) -> dict[str, torch.Tensor]:
        if self.forward is None:
            return {}
        outputs = flatten(self.forward(model))
        return {path: output for path, output in outputs.items() if torch.is_tensor(output)}

    @torch.no_grad()
    def observe(self, model: nn.Module) -> dict[str, Any]:
        """Return the weights of a model, and its outputs for fixed inputs."""
        _seed_generators(0)
        outputs = self.compute_outputs(model.eval())
        return {"weights": model.state_dict(), "outputs": outputs}


def _seed_generators(seed: int) -> None:
    # torch.manual_seed would take much longer, since it looks for all kinds of devices.
    torch.default_generator.manual_seed(seed)
    random.seed(seed)
    np.random.seed(seed)
