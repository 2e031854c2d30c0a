"""Define a small GPT over bytes, in plain torch."""

from __future__ import annotations

import hashlib

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from examples.common.devices import get_device
from examples.sft.settings import Settings


def rotate(x: Tensor) -> Tensor:
    """Turn each pair of features by an angle that grows with the position (rotary embedding)."""
    length, width = x.shape[-2:]
    frequencies = 1000.0 ** (-torch.arange(0, width, 2, device=x.device) / width)
    angles = torch.outer(torch.arange(length, device=x.device), frequencies)
    first, second = x.chunk(2, dim=-1)
    cos = angles.cos()
    sin = angles.sin()
    return torch.cat([first * cos - second * sin, first * sin + second * cos], dim=-1)


def normalize(x: Tensor) -> Tensor:
    """Scale the last dimension to a fixed norm, which keeps attention stable at a high rate."""
    return 1.2 * F.rms_norm(x, x.shape[-1:])


class Block(nn.Module):
    """A transformer block: attention, then a feed-forward layer, each with a residual."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.attention_norm = nn.LayerNorm(width)
        self.attention_in = nn.Linear(width, 3 * width)
        self.attention_out = nn.Linear(width, width)
        self.feed_norm = nn.LayerNorm(width)
        self.feed_in = nn.Linear(width, 4 * width)
        self.feed_out = nn.Linear(4 * width, width)

    def forward(self, x: Tensor) -> Tensor:
        """Transform `x`, of shape [rows, length, width]."""
        rows, length, width = x.shape
        parts = self.attention_in(self.attention_norm(x)).view(rows, length, 3, self.heads, -1)
        query, key, value = parts.permute(2, 0, 3, 1, 4)
        query = rotate(normalize(query))
        key = rotate(normalize(key))
        attended = F.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_out(attended.transpose(1, 2).reshape(rows, length, width))
        return x + self.feed_out(F.gelu(self.feed_in(self.feed_norm(x))))


class GPT(nn.Module):
    """A language model that returns, for each position, the logits of the next byte."""

    def __init__(self, settings: Settings) -> None:
        super().__init__()
        width = settings.width
        self.context = settings.context
        self.embed = nn.Embedding(256, width)
        self.blocks = nn.Sequential(*(Block(width, settings.heads) for _ in range(settings.layers)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, 256, bias=False)
        for module in self.modules():
            if isinstance(module, nn.Linear):
                nn.init.normal_(module.weight, std=module.in_features**-0.5)
                if module.bias is not None:
                    nn.init.zeros_(module.bias)
        with torch.no_grad():
            self.head.weight *= 0.2  # at first every byte is about as likely as any other

    def forward(self, data: Tensor) -> Tensor:
        return self.head(self.norm(self.blocks(self.embed(data))))


def compute_loss(logits: Tensor, targets: Tensor) -> Tensor:
    """Return the cross-entropy in nats per byte."""
    return F.cross_entropy(logits.flatten(0, 1), targets.flatten())


@torch.no_grad()
def generate(model: GPT, start: bytes, length: int, seed: int) -> bytes:
    """Return `start` followed by `length` bytes that are sampled from the model."""
    device = get_device(model)
    generator = torch.Generator(device).manual_seed(seed)
    text = torch.tensor([list(start)], device=device)
    for _ in range(length):
        logits = model(text[:, -model.context :])[0, -1]
        next_byte = torch.multinomial(F.softmax(logits / 0.8, dim=-1), 1, generator=generator)
        text = torch.cat([text, next_byte[None]], dim=1)
    return bytes(text[0].tolist())


def hash_weights(model: GPT) -> str:
    """Return the SHA-256 of all weights, which shows whether two models agree in every bit."""
    digest = hashlib.sha256()
    for name, tensor in sorted(model.state_dict().items()):
        digest.update(name.encode() + tensor.cpu().numpy().tobytes())
    return digest.hexdigest()
