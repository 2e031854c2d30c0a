"""Read a sampler's order for a whole epoch."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from itertools import islice
from numbers import Integral
from operator import length_hint
from typing import Any, NamedTuple

import xxhash

from runtime.errors import MisuseError

_INDICES_PER_READ = 1 << 14
_SPARE_INDICES = 10**7
"""A sampler counts as endless once it is this far beyond ten times its expected length."""


class SamplerOrder(NamedTuple):
    """An epoch's indices. Position `n` has the indices from `bounds[n]` up to `bounds[n + 1]`."""

    indices: Sequence[Any]
    bounds: Sequence[int]
    digest: str

    @property
    def length(self) -> int:
        return len(self.bounds) - 1


def read_order(sampler: Iterable[Any], has_batches: bool, dataset_length: int) -> SamplerOrder:
    """Read a sampler to its end. Integers take 8 bytes each, and other keys stay in a list."""
    expected_length = max(dataset_length, min(length_hint(sampler), _SPARE_INDICES))
    limit = 10 * expected_length + _SPARE_INDICES
    items = iter(sampler)
    parts = items if has_batches else iter(lambda: list(islice(items, _INDICES_PER_READ)), [])

    indices: array[int] | list[Any] = array("q")
    bounds = array("q", [0])
    for part in map(_list_indices, parts):
        if isinstance(indices, list):
            indices += part
        else:
            try:
                indices.fromlist(part)
            except TypeError:
                indices = [*indices, *part]
        bounds.append(len(indices))
        if bounds[-1] > limit or len(bounds) > limit:
            raise MisuseError(
                f"the sampler has not ended after {limit:,} indices. The loader reads an epoch's "
                "order at once, so give the sampler shorter epochs, and loop over more of them"
            )

    digest = xxhash.xxh3_64(repr(indices).encode() if isinstance(indices, list) else indices)
    digest.update(bounds)
    positions = bounds if has_batches else range(len(indices) + 1)
    return SamplerOrder(indices, positions, digest.hexdigest())


def _list_indices(batch: Any) -> list[Any]:
    if isinstance(batch, Integral):
        raise MisuseError(
            f"the batch_sampler has given the index {batch} in place of a list of indices: "
            "write sampler= and a batch size"
        )
    return list(batch)
