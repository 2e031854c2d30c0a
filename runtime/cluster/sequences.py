"""Cut the sequences in a micro-batch of dynamic batching, and leave its other columns whole.

Unless the program lists the sequences, a column counts as one if it is as wide as the token ids.
Other data, such as a sound or an embedding, may have that width too. So only padding is cut from a
column that is not listed, and a column stays whole if it has kept its width beside other tokens.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from typing import Any

import numpy as np
import torch

from runtime.cluster.columns import is_pandas, is_tensordict, split_into_columns, truncate
from runtime.cluster.jagged import is_jagged
from runtime.errors import MisuseError, suggest_name

_IMAGE_NAMES = frozenset(
    {
        "pixel_values",
        "pixel_values_videos",
        "pixel_attention_mask",
        "pixel_mask",
        "image_grid_thw",
        "video_grid_thw",
        "image_sizes",
        "spatial_shapes",
    }
)
"""What the processors of transformers call images, and the facts about them."""

_SizedColumn = tuple[Any, ...]
"""The kind of a batch, the path of a column in it, and that column's width."""
_fixed_columns: set[_SizedColumn] = set()
"""The columns that have had their width beside tokens of another width."""


class SequenceCutter:
    """Cuts the micro-batches of `batch`, whose column `input_key` has the sequences in `dim`."""

    def __init__(
        self, batch: Mapping[str, Any], input_key: str, dim: int, listed: Collection[str] | None
    ) -> None:
        for name in listed or ():
            if name not in batch:
                hint = suggest_name(str(name), list(map(str, batch)), quoted=True)
                raise MisuseError(f"sequence_keys has {name!r}, which is no column{hint}")
        self._batch = batch
        self._listed = listed
        self._input_key = input_key
        self._dim = dim
        self._width = batch[input_key].shape[dim]
        self._batch_kind = (frozenset(batch), input_key, dim)

    def refuse_to_cut_off_tokens(self, mask: Any, length: int) -> None:
        """Raise `MisuseError` if the attention `mask` shows that a cut would drop tokens."""
        has_width = getattr(mask, "shape", ())[1:] == (self._width,) and not is_pandas(mask)
        if not has_width or self._dim != 1 or length >= self._width or not len(mask):
            return
        # Look behind the cut first, so that the rest is not read if the padding is on the right.
        # Without a list, `cut` checks all that lies there, so the last position is enough.
        is_checked_by_cut = self._listed is None and _has_numbers(mask)
        tail = mask[:, -1] if is_checked_by_cut else mask[:, length:]
        if tail.max() <= 0:
            return
        keeps_padding = (mask[:, :length] == 0).any(1)
        drops_tokens = (mask[:, length:] > 0).any(1)
        if (keeps_padding & drops_tokens).any():
            raise MisuseError(
                f"dynamic batching cuts these rows to {length} positions, but 'attention_mask' "
                "shows tokens behind those: pad on the right"
            )

    def cut(self, name: str, column: Any, length: int) -> Any:
        """Return a column cut to `length` if it holds sequences, and else as it is."""
        if self._listed is not None and name not in (*self._listed, self._input_key):
            return column
        if is_tensordict(column) and column.ndim <= self._dim:
            return column.named_apply(partial(self._cut_entry, name, length), nested_keys=True)
        return self._cut_entry(name, length, (), column)

    def _cut_entry(self, column: str, length: int, keys: Any, value: Any) -> Any:
        """Cut a column, or the entry of a TensorDict to which `keys` lead."""
        path = (column, keys) if isinstance(keys, str) else (column, *keys)
        if getattr(value, "ndim", 0) <= self._dim or (is_pandas(value) and self._dim > 0):
            return value
        if is_jagged(value):
            return value
        has_width = value.shape[self._dim] == self._width
        if column in (self._listed or ()):
            return truncate(value, self._dim, length) if has_width else value
        # Leave the columns of images whole, unless the input itself is such a column. Then the
        # images' patches are the sequences, and their masks must be cut with them.
        if path[-1] in _IMAGE_NAMES and self._input_key not in _IMAGE_NAMES:
            return value

        sized_column = (self._batch_kind, path, value.shape[self._dim])
        if not has_width:
            _fixed_columns.add(sized_column)
        if sized_column in _fixed_columns:
            return value
        self._refuse_to_cut_off_values(path, value, length)
        return truncate(value, self._dim, length)

    def _refuse_to_cut_off_values(self, path: tuple[Any, ...], value: Any, length: int) -> None:
        """Raise `MisuseError` if `value` has numbers behind `length` that are not padding."""
        if is_tensordict(value):
            for key, entry in split_into_columns(value).items():
                self._refuse_to_cut_off_values((*path, key), entry, length)
            return
        if self._dim == 0 or length >= self._width or not _has_numbers(value):
            return
        tail = self._take_tail(value, length)
        # Try a single pad value first, which is both the usual case and the fastest comparison.
        if 0 in tail.shape or _are_equal(tail, tail[0, 0]):
            return
        if _are_equal(tail, tail[:, :1]) or self._is_tail_of_all_rows(path, tail, length):
            return
        raise MisuseError(
            f"dynamic batching cuts these rows to {length} positions, but {_format_path(path)!r} "
            "has more than padding behind those. If it is padded on the left, pad on the right. "
            "Otherwise list the columns to cut in dynamic_batching_args, as in "
            f"'sequence_keys': [{self._input_key!r}, 'attention_mask']. The others stay whole"
        )

    def _is_tail_of_all_rows(self, path: tuple[Any, ...], tail: Any, length: int) -> bool:
        """Return whether the rows of `tail` end as the first and the last row of the shard do."""
        column = self._batch[path[0]]
        for key in path[1:]:
            column = column.get(key)
        # A single row has no other to be compared with, so accept only the positions themselves.
        if len(column) == 1:
            return bool(tail.flatten().tolist() == list(range(length, self._width)))
        outer_rows = (column[:1], column[-1:])
        return all(_are_equal(tail, self._take_tail(row, length)) for row in outer_rows)

    def _take_tail(self, value: Any, length: int) -> Any:
        """Return a view of what lies behind the cut, with the sequence as dimension 1."""
        # Compare with numpy where possible, which takes a fraction of torch's time on one core.
        # Floats stay in torch, since they may need gradients, and numpy has no bfloat16.
        is_plain = type(value) is torch.Tensor and value.is_cpu
        if is_plain and not (value.is_floating_point() or value.is_complex()):
            value = value.numpy()
        return value.swapaxes(1, self._dim)[:, length:]


def _format_path(path: tuple[Any, ...]) -> str:
    return ".".join(map(str, path))


def _are_equal(values: Any, others: Any) -> bool:
    """Return whether all `values` equal `others`. NaN equals NaN, since it serves as padding."""
    is_equal = values == others
    if is_equal.all():
        return True
    is_nan_in_both = (values != values) & (others != others)
    return bool((is_equal | is_nan_in_both).all())


def _has_numbers(value: Any) -> bool:
    """Return whether `value` is a dense tensor or an array of numbers or booleans."""
    if isinstance(value, np.ndarray):
        return value.dtype.kind in "biufc"
    return isinstance(value, torch.Tensor) and value.layout == torch.strided and not value.is_meta
