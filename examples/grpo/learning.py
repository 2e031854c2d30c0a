"""Train the model that adds: by a supervised loss in the warm-up, and then by that of GRPO."""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor, nn

from examples.common.devices import get_device
from examples.grpo.model import predict_answers, select_log_probs
from examples.grpo.problems import LENGTH, encode, mask_answers
from examples.grpo.settings import Settings


class Sample(NamedTuple):
    """A question with the model's answer, each answer token's log-probability, and the reward."""

    text: str
    log_probs: list[float]
    reward: float


def compute_supervised_loss(model: nn.Module, texts: list[str]) -> Tensor:
    """Return the cross-entropy of the correct answers in `texts`, in nats per token."""
    device = get_device(model)
    tokens = encode(texts, LENGTH).to(device)
    mask = mask_answers(texts).to(device)
    log_probs = select_log_probs(predict_answers(model, tokens), tokens)
    return -(log_probs * mask).sum() / mask.sum()


def compute_advantages(rewards: Tensor) -> Tensor:
    """Standardize the rewards within each group. Both shapes are [groups, group]."""
    centred = rewards - rewards.mean(dim=1, keepdim=True)
    return centred / (rewards.std(dim=1, keepdim=True) + 1e-4)


def compute_policy_loss(model: nn.Module, samples: list[Sample], settings: Settings) -> Tensor:
    """Return GRPO's clipped loss, which favours the samples that beat their group's mean.

    `samples` holds whole groups, one after the other. A small entropy bonus keeps the model from
    becoming sure too early, since it cannot learn an answer that it never tries.
    """
    rewards = torch.tensor([sample.reward for sample in samples]).view(-1, settings.group)
    # A group whose rewards are all equal has no advantages, so it is left out. The first group
    # always stays, because every rank must take part in a data-parallel step.
    informative = rewards.min(dim=1).values < rewards.max(dim=1).values
    informative[0] = True
    rows = informative.repeat_interleave(settings.group).nonzero().flatten().tolist()
    texts = [samples[row].text for row in rows]

    device = get_device(model)
    advantages = compute_advantages(rewards)[informative].view(-1, 1).to(device)
    tokens = encode(texts, LENGTH).to(device)
    mask = mask_answers(texts).to(device)
    old_log_probs = torch.tensor([samples[row].log_probs for row in rows], device=device)

    log_probs = predict_answers(model, tokens)
    ratio = (select_log_probs(log_probs, tokens) - old_log_probs).exp()
    clipped = ratio.clamp(1 - settings.clip, 1 + settings.clip)
    gain = torch.minimum(ratio * advantages, clipped * advantages)
    entropy = -(log_probs.exp() * log_probs).sum(dim=2)
    return -((gain + settings.entropy * entropy) * mask).sum() / mask.sum()


def step_optimizer(
    model: nn.Module, optimizer: torch.optim.Optimizer, loss: Tensor, rate: float
) -> None:
    """Take one optimizer step at the learning rate `rate`. DDP averages the ranks' gradients."""
    for group in optimizer.param_groups:
        group["lr"] = rate
    optimizer.zero_grad()
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
