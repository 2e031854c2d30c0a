"""Tell whether autograd has recorded anything, which a look at the data does not make it do."""

from __future__ import annotations

from functools import cache

import torch

from runtime.base.private_names import Feature

_COUNTING = Feature(
    "telling a look at the data from a training step",
    "torch",
    "a look at several batches, or one before a save, moves the loader's position",
)


def count_graph_nodes() -> int:
    """Return how many nodes autograd has recorded in this thread, or 0 if torch does not tell."""
    if not _can_count():
        return 0
    return int(torch.autograd._get_sequence_nr())  # type: ignore[attr-defined]


@cache
def _can_count() -> bool:
    return _COUNTING.finds(torch.autograd, "_get_sequence_nr")
