"""The mathematics of GRPO, in plain torch."""

import statistics
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

MAX_IMPORTANCE_RATIO = 2.0


class Completion(NamedTuple):
    """The tokens that were generated for one prompt, including the stop token."""

    tokens: list[int]
    log_probs: list[float]
    """Those of the tokens under the weights that drew them."""
    finished: bool
    """Whether the model has ended with a stop token, rather than being cut off."""


@dataclass
class Sample:
    """A prompt's tokens, and one scored completion."""

    prompt: list[int]
    completion: Completion
    text: str
    reward: float
    advantage: float = 0.0


def assign_advantages(group: list[Sample]) -> None:
    """Give each completion of one prompt its reward relative to those of the others."""
    rewards = [sample.reward for sample in group]
    mean = statistics.mean(rewards)
    deviation = statistics.stdev(rewards)
    for sample in group:
        sample.advantage = (sample.reward - mean) / (deviation + 1e-4)


def pad(rows: list[list], side: str, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return rows of numbers padded to one length, and a mask that is 0 on the padding."""
    tensors = [torch.tensor(row) for row in rows]
    ones = [torch.ones_like(row) for row in tensors]
    padded = pad_sequence(tensors, batch_first=True, padding_side=side)
    mask = pad_sequence(ones, batch_first=True, padding_side=side)
    return padded.to(device), mask.to(device)


def compute_loss(
    model: nn.Module, samples: list[Sample], temperature: float
) -> tuple[Tensor, list[float]]:
    """Return the loss, summed over the completions' tokens, and each token's log-probability gap.

    Older weights may have drawn the samples. So each token is weighted by its importance ratio: its
    probability now, divided by that when it was drawn. The gap is the absolute log of that ratio.
    """
    device = next(model.parameters()).device
    prompts, prompt_mask = pad([sample.prompt for sample in samples], "left", device)
    rows = [sample.completion.tokens for sample in samples]
    completions, completion_mask = pad(rows, "right", device)

    # The logits at one position predict the next token, so the last token is no input.
    tokens = torch.cat([prompts, completions], dim=1)[:, :-1]
    mask = torch.cat([prompt_mask, completion_mask], dim=1)[:, :-1]
    # Positions count from a row's first real token, as they did during generation.
    positions = (mask.cumsum(dim=1) - 1).clamp(min=0)
    output = model(
        input_ids=tokens,
        attention_mask=mask,
        position_ids=positions,
        logits_to_keep=completions.shape[1],
        use_cache=False,
    )

    # The policy is the distribution that was sampled from, which includes the temperature.
    all_log_probs = (output.logits.float() / temperature).log_softmax(dim=-1)
    log_probs = all_log_probs.gather(-1, completions.unsqueeze(-1)).squeeze(-1)
    old_log_probs, _ = pad([sample.completion.log_probs for sample in samples], "right", device)
    log_ratios = (log_probs - old_log_probs).detach()
    # Without a limit, one token that was unlikely when it was drawn could dominate the step.
    ratios = log_ratios.exp().clamp(max=MAX_IMPORTANCE_RATIO)
    advantages = torch.tensor([[sample.advantage] for sample in samples], device=device)
    loss = -(advantages * ratios * log_probs * completion_mask).sum()
    return loss, log_ratios[completion_mask.bool()].abs().tolist()
