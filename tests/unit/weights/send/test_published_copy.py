"""A sender's `dtype=` casts parameters, and leaves buffers as they are."""

import torch

from runtime.weights.send.published_copy import cast_layout
from runtime.weights.shards import locate_tensors


def test_buffers_and_what_is_tied_to_them_keep_their_dtype():
    router = torch.nn.Linear(2, 2)
    router.register_buffer("score_bias", torch.zeros(2))
    router.register_buffer("tied", router.bias.detach())
    layout = cast_layout(locate_tensors(router, writable=False), torch.bfloat16)
    assert {tensor.name: tensor.dtype for tensor in layout} == {
        "weight": "bfloat16",
        "bias": "float32",
        "score_bias": "float32",
        "tied": "float32",
    }
