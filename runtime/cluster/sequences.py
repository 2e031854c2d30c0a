"""Cut the sequences in a micro-batch of dynamic batching, and leave its other columns whole.

A column counts as a sequence if it is as wide as the token ids. An image or a sound may have that
width by chance, which shows in its width in other batches.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Mapping
from functools import partial
from typing import Any

from runtime.base.logs import warn_once
from runtime.cluster.columns import is_pandas, is_tensordict, truncate
from runtime.cluster.jagged import is_jagged

log = logging.getLogger(__name__)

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

_width_matches: defaultdict[tuple[Any, ...], set[bool]] = defaultdict(set)
"""For each column of each kind of batch: whether it has had the tokens' width, and another."""


class SequenceCutter:
    """Cuts the micro-batches of `batch`, whose column `input_key` has the sequences in `dim`."""

    def __init__(self, batch: Mapping[str, Any], input_key: str, dim: int) -> None:
        self._input_key = input_key
        self._dim = dim
        self._width = batch[input_key].shape[dim]
        self._batch_kind = (frozenset(batch), input_key, dim)

    def cut(self, name: str, column: Any, length: int) -> Any:
        """Return a column cut to `length` if it holds sequences, and else as it is."""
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
        # Leave the columns of images whole, unless the input itself is such a column. Then the
        # images' patches are the sequences, and their masks must be cut with them.
        if path[-1] in _IMAGE_NAMES and self._input_key not in _IMAGE_NAMES:
            return value

        has_width = value.shape[self._dim] == self._width
        matches = _width_matches[self._batch_kind, path]
        matches.add(has_width)
        if len(matches) > 1:
            self._warn_of_chance(path)
        if not has_width:
            return value
        return truncate(value, self._dim, length)

    def _warn_of_chance(self, path: tuple[Any, ...]) -> None:
        name = ".".join(map(str, path))
        warn_once(
            log,
            f"dynamic batching cuts {name!r} whenever it is as wide as {self._input_key!r}, but "
            "its width differs from that in other batches. If it has no value for each token, "
            "keep it whole as a list of its rows: list(tensor)",
        )
