"""Follow the trainers with an unsharded model of transformers, on the CPU."""

import torch
from transformers import LlamaForCausalLM

import runtime
from counting import LLAMA


class Engine:
    """Scores sequences with the newest published weights."""

    def __init__(self) -> None:
        self.model = LlamaForCausalLM(LLAMA).eval()
        self.policy = runtime.WeightReceiver("policy", self.model)

    @runtime.rpc
    def score(self, batch: torch.Tensor) -> tuple[int, float]:
        """Return the version of the weights, and their mean loss on a batch."""
        version = self.policy.update()
        with torch.no_grad():
            return version, self.model(batch, labels=batch).loss.item()
