"""Take and join the rows of jagged tensors, for which torch has no indexing by row."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any

import torch


def is_jagged(column: Any) -> bool:
    """Return whether `column` is a nested tensor with the jagged layout."""
    return isinstance(column, torch.Tensor) and column.layout == torch.jagged


def find_jagged_dim(tensor: torch.Tensor) -> int:
    """Return the dimension in which the rows differ. Its size is a symbol."""
    return next(dim for dim, size in enumerate(tensor.shape) if not isinstance(size, int))


def list_rows(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the rows of a tensor, as views."""
    return list(tensor.unbind()) if len(tensor) else []


def stack_rows(rows: Sequence[torch.Tensor], like: torch.Tensor) -> torch.Tensor:
    """Return a jagged tensor of `rows`, which differ in the same dimension as those of `like`."""
    dim = find_jagged_dim(like)
    row_dim = dim - 1
    values = torch.cat(list(rows) or [like.values().narrow(row_dim, 0, 0)], row_dim)
    ends = accumulate((row.shape[row_dim] for row in rows), initial=0)
    offsets = torch.tensor(list(ends), device=values.device)
    return torch.nested.nested_tensor_from_jagged(values, offsets, jagged_dim=dim)


def share_offsets(batch: dict[str, Any]) -> None:
    """Give jagged columns with equal lengths the same offsets, in place.

    torch combines two of them, as in `logprobs * mask`, only if their offsets are one object.
    """
    known_offsets: dict[tuple[Any, ...], torch.Tensor] = {}
    for key, column in batch.items():
        if is_jagged(column) and column.lengths() is None:
            own = column.offsets()
            offsets = known_offsets.setdefault((own.device, *own.tolist()), own)
            if offsets is not own:
                batch[key] = torch.nested.nested_tensor_from_jagged(
                    column.values(), offsets, jagged_dim=find_jagged_dim(column)
                )
