"""Define what the trainers and the engine share: the model's sizes, and the task of counting."""

import torch
from transformers import LlamaConfig

LLAMA = LlamaConfig(
    architectures=["LlamaForCausalLM"],
    vocab_size=32,
    hidden_size=32,
    intermediate_size=64,
    num_hidden_layers=4,
    num_attention_heads=8,
    num_key_value_heads=4,
    max_position_embeddings=8,
)


def make_batch(step: int) -> torch.Tensor:
    """Return a step's sequences for all ranks. Each counts upward from a random token."""
    generator = torch.Generator().manual_seed(step)
    starts = torch.randint(LLAMA.vocab_size, (16, 1), generator=generator)
    return (starts + torch.arange(LLAMA.max_position_embeddings + 1)) % LLAMA.vocab_size
