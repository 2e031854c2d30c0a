"""Tell from a rank's copy of its state whether the training has diverged, without importing torch.

Such a held step is not written, since a resume from it would push out the good checkpoints.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from itertools import chain

import numpy as np

from runtime.checkpoint.blobs import strip_table
from runtime.checkpoint.index import INDEX, format_path, walk
from runtime.checkpoint.snapshot import name_tensor
from runtime.errors import CheckpointError

_BITS_OF_INFINITIES = {
    "bfloat16": ("2", 0x7F80, 0xFF80),
    "float16": ("2", 0x7C00, 0xFC00),
    "float32": ("4", 0x7F80 << 16, 0xFF80 << 16),
    "float64": ("8", 0x7FF0 << 48, 0xFFF0 << 48),
}
"""The size of a value, and the bits of +inf and -inf. Bits also serve where numpy has no dtype."""


def refuse_diverged_state(memory: memoryview, blobs: Mapping[str, tuple[int, int]]) -> None:
    """Raise `CheckpointError` if a trained tensor has NaN or +inf. Masks are made of -inf.

    The parameters and the state of an optimizer are trained. Other tensors may be meant to be
    non-finite, so they count only in a state that has no optimizer to tell them apart.
    """
    start, size = blobs[INDEX]
    nodes = dict(walk(json.loads(bytes(strip_table(memory[start : start + size])))))
    optimizers = {path: node["parameters"] for path, node in nodes.items() if "parameters" in node}
    parameters = {name for group in chain(*optimizers.values()) for name in group}

    for path, node in nodes.items():
        is_in_optimizer = any(path[: len(optimizer)] == optimizer for optimizer in optimizers)
        is_trained = not optimizers or is_in_optimizer or name_tensor(path) in parameters
        if is_trained and node.get("tensor", {}).get("dtype") in _BITS_OF_INFINITIES:
            width, positive, negative = _BITS_OF_INFINITIES[node["tensor"]["dtype"]]
            for chunk in node["tensor"]["chunks"]:
                start = blobs[chunk["blob"]][0] + chunk["at"]
                bits = np.frombuffer(memory, f"u{width}", math.prod(chunk["shape"]), start)
                # The bits of a NaN are above those of the infinity with the same sign.
                if (
                    bits.view(f"i{width}").max(initial=0) >= positive
                    or bits.max(initial=0) > negative
                ):
                    raise CheckpointError(f"{format_path(path)} has become NaN or infinite")
