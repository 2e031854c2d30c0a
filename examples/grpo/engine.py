"""An engine samples the model's turns, with the newest weights that the trainers have published."""

from __future__ import annotations

import random

import runtime
from examples.common.devices import choose_helper_device, print_device
from examples.grpo.boxes import ACTIONS, Turn
from examples.grpo.policy import Policy


class Engine:
    """A worker that stands where a real job has vLLM."""

    def __init__(self) -> None:
        self.model = Policy().requires_grad_(False).to(choose_helper_device())
        print_device(self.model)
        # In-flight updates: new weights do not wait for running requests, however long those are.
        self.weights = runtime.WeightReceiver("policy", self.model, pause_mode="keep")

    @runtime.rpc
    async def generate(self, tokens: list[int], seed: str) -> Turn:
        """Sample the action that follows `tokens`."""
        version = await self.weights.update_async()
        log_probs = self.model([tokens])[0, -1].cpu()
        # So a turn draws the same when it is repeated after a failure, but not in a later epoch.
        rng = random.Random(f"{seed} {len(tokens)} {version}")
        [action] = rng.choices(range(ACTIONS), weights=log_probs.exp().tolist())
        return Turn(action, log_probs[action].item())
