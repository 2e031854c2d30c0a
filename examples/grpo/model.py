"""Define a tiny transformer over the task's symbols, in plain torch, and sample from it."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from examples.common.devices import get_device
from examples.grpo.problems import ANSWER, END, LENGTH, QUESTION, SYMBOLS
from examples.grpo.settings import Settings

KVCache = list[Tensor]
"""The keys and the values of the positions that one block has seen. It is empty at first."""


class Block(nn.Module):
    """A transformer block: attention, then a feed-forward layer, each with a residual."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm = nn.LayerNorm(width)
        self.attention_in = nn.Linear(width, 3 * width)
        self.attention_out = nn.Linear(width, width)
        self.feed = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.ReLU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor, cache: KVCache | None = None) -> Tensor:
        """Transform `x`, of shape [rows, length, width], and extend `cache` if there is one."""
        rows, length, width = x.shape
        parts = self.attention_in(self.attention_norm(x)).view(rows, length, 3, self.heads, -1)
        query, key, value = parts.permute(2, 0, 3, 1, 4)
        if cache:
            cached_keys, cached_values = cache
            key = torch.cat([cached_keys, key], dim=2)
            value = torch.cat([cached_values, value], dim=2)
        if cache is not None:
            cache[:] = key, value
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=length > 1)
        x = x + self.attention_out(attended.transpose(1, 2).reshape(rows, length, width))
        return x + self.feed(x)


class Adder(nn.Module):
    """A language model that returns, for each position, the next token's log-probabilities."""

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        width = settings.width
        self.symbols = nn.Embedding(len(SYMBOLS), width)
        self.places = nn.Embedding(LENGTH, width)
        self.blocks = nn.ModuleList(Block(width, settings.heads) for _ in range(settings.layers))
        self.head = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, len(SYMBOLS)))
        for table in (self.symbols, self.places):
            nn.init.normal_(table.weight, std=0.5)

    def forward(self, tokens: Tensor, caches: list[KVCache] | None = None) -> Tensor:
        """Return log-probabilities of shape [rows, length, symbols].

        With `caches`, one for each block, `tokens` continue those of earlier calls. Every call
        after the first must then pass one token for each row.
        """
        offset = 0
        if caches and caches[0]:
            cached_keys = caches[0][0]
            offset = cached_keys.shape[2]
        x = self.symbols(tokens) + self.places.weight[offset : offset + tokens.shape[1]]
        for number, block in enumerate(self.blocks):
            cache = caches[number] if caches else None
            x = block(x, cache)
        return F.log_softmax(self.head(x), dim=-1)


def predict_answers(model: nn.Module, tokens: Tensor) -> Tensor:
    """Return all symbols' log-probabilities at the answers' positions: [rows, ANSWER, symbols]."""
    return model(tokens[:, :-1])[:, QUESTION - 1 :]


def select_log_probs(log_probs: Tensor, tokens: Tensor) -> Tensor:
    """Select the log-probabilities of the answer tokens in `tokens`: [rows, ANSWER]."""
    return log_probs.gather(2, tokens[:, QUESTION:, None]).squeeze(2)


@torch.no_grad()
def sample(
    model: Adder, questions: Tensor, times: int, generator: torch.Generator
) -> tuple[Tensor, Tensor]:
    """Answer each question `times` times. Return all tokens and the answers' log-probabilities.

    Each token is drawn with the model's probability. After a line end, only line ends follow.
    `generator` must be a generator of the model's device.
    """
    questions = questions.to(get_device(model))
    caches: list[KVCache] = [[] for _ in model.blocks]
    next_log_probs = model(questions, caches)[:, -1].repeat_interleave(times, dim=0)
    # Each question was read once, and all its answers continue from copies of that cache.
    for cache in caches:
        cache[:] = [part.repeat_interleave(times, dim=0) for part in cache]
    drawn: list[Tensor] = []
    log_probs: list[Tensor] = []
    for position in range(ANSWER):
        if position:
            next_log_probs = model(drawn[-1], caches)[:, -1]
        symbol = torch.multinomial(next_log_probs.exp(), 1, generator=generator)
        if position:
            symbol = torch.where(drawn[-1] == END, END, symbol)
        drawn.append(symbol)
        log_probs.append(next_log_probs.gather(1, symbol))
    texts = torch.cat([questions.repeat_interleave(times, dim=0), *drawn], dim=1)
    return texts, torch.cat(log_probs, dim=1)
