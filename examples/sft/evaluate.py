"""The evaluator is a role of its own. It receives weights and measures their held-out loss."""

from __future__ import annotations

from typing import NamedTuple

import torch

from examples.common.devices import choose_helper_device, print_device
from examples.sft.data import draw_rows, load_text
from examples.sft.model import GPT, compute_loss, generate
from examples.sft.settings import Settings
from runtime import current_worker, rpc


class Evaluation(NamedTuple):
    """The result for one step: the loss on held-out files in nats per byte, and a text sample."""

    step: int
    loss: float
    sample: str


class Evaluator:
    """A worker that is constructed once and then serves its `@rpc` methods until the job ends."""

    def __init__(self) -> None:
        torch.set_num_threads(1)
        self.settings = Settings(**current_worker().job_info.user_config)
        device = choose_helper_device()
        self.model = GPT(self.settings).to(device).eval()
        print_device(self.model)
        text = load_text(held_out=True)
        data, targets = draw_rows(
            text, self.settings.held_out_rows, self.settings.context, self.settings.seed
        )
        self.data = data.to(device)
        self.targets = targets.to(device)

    @rpc
    def evaluate(self, step: int, weights: dict[str, torch.Tensor]) -> Evaluation:
        """Load the weights of `step`, measure their loss, and generate a sample."""
        self.model.load_state_dict(weights)
        with torch.no_grad():
            loss = compute_loss(self.model(self.data), self.targets).item()
        sample = generate(self.model, b"def ", self.settings.sample_bytes, seed=step)
        return Evaluation(step, loss, make_printable(sample))


def make_printable(text: bytes) -> str:
    """Decode `text`, with a dot for each character that a terminal cannot show."""
    characters = []
    for character in text.decode("utf-8", "replace"):
        if character.isprintable() or character == "\n":
            characters.append(character)
        else:
            characters.append("\N{MIDDLE DOT}")
    return "".join(characters)
