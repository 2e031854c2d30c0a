"""Read the chunks of a saved tensor into the memory of a shard."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np

from runtime.base.tensors.geometry import Box
from runtime.base.tensors.local_shards import LocalShard
from runtime.checkpoint.format import blobs
from runtime.checkpoint.format.blobs import BlobRange
from runtime.checkpoint.format.saved import SavedStep, SavedTensor, TensorChunk

PutValues = Callable[[Any, Any], object]
"""A function that takes a view of a shard and its saved values, valid only during the call."""


def read_whole(step: SavedStep, tensors: Iterable[SavedTensor]) -> list[Any]:
    """Read tensors into new memory on the CPU. Neighbours in a file share their reads."""
    import torch

    wholes = []
    ranges: list[BlobRange] = []
    for tensor in tensors:
        whole = torch.empty(tensor.shape, dtype=getattr(torch, tensor.dtype), device="cpu")
        ranges += list_shard_ranges(LocalShard.whole(whole), tensor.chunks, whole.dtype)
        wholes.append(whole)
    step.blobs.fetch(ranges)
    return wholes


def copy_values(into: Any, values: Any) -> None:
    """Copy saved values into a tensor or an array."""
    if isinstance(into, np.ndarray):
        into[...] = values
        return
    import torch

    with torch.inference_mode() if into.is_inference() else nullcontext():
        into.copy_(values)


def list_shard_ranges(
    shard: LocalShard, chunks: Iterable[TensorChunk], dtype: Any, put: PutValues = copy_values
) -> list[BlobRange]:
    """List the ranges of blobs that fill a shard. `dtype` is the saved one, torch's or numpy's."""
    views = shard.list_views()
    ranges: list[BlobRange] = []
    for chunk in chunks:
        for box, view in views:
            common = chunk.box.intersect(box)
            if common is None:
                continue
            into = view if common == box else view[common.slices(within=box)]
            ranges += list_row_ranges(chunk, common, into, dtype, put)
    return ranges


def list_row_ranges(
    chunk: TensorChunk, box: Box, into: Any, dtype: Any, put: PutValues
) -> Iterator[BlobRange]:
    """Yield the ranges that hold the rows of `chunk` which reach into `box`."""
    if not box.shape:
        # A scalar is read as one row of one element.
        box = Box.whole([1])
        chunk = chunk._replace(box=box)
        into = into[None]

    rows, *columns = box.slices(within=chunk.box)
    row_shape = chunk.box.shape[1:]
    row_bytes = math.prod(row_shape) * dtype.itemsize
    if row_shape and row_bytes > blobs.SPAN_BYTES:
        # Cut a long row into smaller ranges by treating it as a chunk of its own. Each reading
        # thread allocates a buffer as large as the longest range.
        if isinstance(into, np.matrix):
            into = np.asarray(into)  # The row of a matrix would keep both dimensions.
        saved_row = Box(chunk.box.offset[1:], row_shape)
        wanted_row = Box(box.offset[1:], box.shape[1:])
        for index in range(box.shape[0]):
            start = chunk.at + (rows.start + index) * row_bytes
            row_chunk = chunk._replace(box=saved_row, at=start)
            yield from list_row_ranges(row_chunk, wanted_row, into[index], dtype, put)
        return
    if box.shape[1:] == row_shape:
        columns = []

    def take(part: Any, data: memoryview) -> None:
        """Turn the bytes of some rows into values, and put the wanted columns into `part`."""
        values: Any
        if isinstance(dtype, np.dtype):
            values = np.frombuffer(data, dtype)
        else:
            import torch

            values = torch.frombuffer(data, dtype=dtype)
        values = values.reshape(-1, *row_shape)
        if columns:
            values = values[:, *columns]
        put(part, values)

    row_count = box.shape[0]
    rows_at_once = max(1, blobs.SPAN_BYTES // row_bytes)
    for first in range(0, row_count, rows_at_once):
        count = min(rows_at_once, row_count - first)
        part = into if count == row_count else into[first : first + count]
        start = chunk.at + (rows.start + first) * row_bytes
        yield BlobRange(chunk.blob, start, start + count * row_bytes, partial(take, part))
