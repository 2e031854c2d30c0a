"""Define the model that plays the boxes, and its loss, in plain torch."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from examples.grpo.boxes import ACTIONS, MAX_TURNS, VOCABULARY, Episode
from examples.grpo.model import Block

WIDTH = 32
CLIP = 0.2
ENTROPY_BONUS = 0.1


class Policy(nn.Module):
    """A transformer that gives, after each token, the log-probabilities of the actions."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens = nn.Embedding(VOCABULARY, WIDTH)
        self.places = nn.Embedding(1 + 2 * MAX_TURNS, WIDTH)
        self.block = Block(WIDTH, heads=4)
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, ACTIONS))

    def forward(self, rows: list[list[int]]) -> Tensor:
        """Return a tensor of shape [rows, length of the longest row, actions]."""
        tokens = pad_sequence([torch.tensor(row) for row in rows], batch_first=True)
        tokens = tokens.to(self.tokens.weight.device)
        x = self.tokens(tokens) + self.places.weight[: tokens.shape[1]]
        return self.head(self.block(x)).log_softmax(dim=-1)


def compute_loss(model: nn.Module, groups: list[list[Episode]]) -> Tensor:
    """Return GRPO's clipped loss: the sum over the groups of the mean over their episodes.

    Each turn is weighted by how much likelier it is now than under the weights that chose it,
    which corrects for their age. The entropy bonus keeps the model trying other actions.
    """
    episodes = [episode for group in groups for episode in group]
    all_log_probs = model([episode.tokens for episode in episodes])
    device = all_log_probs.device

    # Select the model's turns. The question and the tool's tokens are not trained on.
    rows = []
    places = []
    turns = []
    for row, episode in enumerate(episodes):
        for number, turn in enumerate(episode.turns):
            rows.append(row)
            places.append(2 * number)
            turns.append(turn)
    log_probs = all_log_probs[rows, places]
    actions = torch.tensor([turn.action for turn in turns], device=device)
    old_log_probs = torch.tensor([turn.log_prob for turn in turns], device=device)

    rewards = torch.tensor([episode.reward for episode in episodes]).view(len(groups), -1)
    centred = rewards - rewards.mean(dim=1, keepdim=True)
    advantages = centred / (rewards.std(dim=1, keepdim=True) + 0.1)
    advantages = advantages.flatten()[rows].to(device)

    ratio = (log_probs.gather(1, actions[:, None]).squeeze(1) - old_log_probs).exp()
    gain = torch.minimum(ratio * advantages, ratio.clamp(1 - CLIP, 1 + CLIP) * advantages)
    entropy = -(log_probs.exp() * log_probs).sum(dim=1)
    return -(gain + ENTROPY_BONUS * entropy).sum() / len(groups[0])
