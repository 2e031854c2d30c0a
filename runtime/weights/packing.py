"""Copy the pieces of a bucket into one flat tensor of bytes, and out of it.

A copy between a GPU and the host is complete on return. A copy within a GPU is only queued, on the
current stream.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator

import torch

from runtime.base.geometry import Box
from runtime.base.tensor_names import get_dtype
from runtime.weights.layouts import Bucket
from runtime.weights.shards import LocalTensors

_COPY_STEP_ELEMENTS = 8 * 2**20


class BucketBuffers:
    """The memory on `device` from which buckets are sent, or into which they are received.

    Each `slot` has a buffer of its own, which the next bucket in that slot overwrites. A bucket of
    one contiguous piece needs none if the piece has the bucket's dtype and lies on `device`.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._buffers: dict[Hashable, torch.Tensor] = {}

    def pack(self, tensors: LocalTensors, bucket: Bucket, slot: Hashable) -> torch.Tensor:
        """Return the bytes of a bucket. They may be the memory of `tensors` itself."""
        in_place = self._find_bytes_in_place(tensors, bucket)
        if in_place is not None:
            return in_place
        buffer = self._reserve_buffer(tensors, bucket, slot)
        for view, packed in _pair_views(tensors, bucket, buffer):
            packed.copy_(view)
        return buffer

    def prepare(self, tensors: LocalTensors, bucket: Bucket, slot: Hashable) -> torch.Tensor:
        """Return the bytes into which to receive a bucket. Call `unpack` when it has arrived."""
        in_place = self._find_bytes_in_place(tensors, bucket)
        if in_place is not None:
            return in_place
        return self._reserve_buffer(tensors, bucket, slot)

    def unpack(self, tensors: LocalTensors, bucket: Bucket, slot: Hashable) -> None:
        """Copy a received bucket to its places in `tensors`, and convert it to their dtypes."""
        if self._find_bytes_in_place(tensors, bucket) is not None:
            return
        for view, packed in _pair_views(tensors, bucket, self._buffers[slot]):
            view.copy_(packed)

    def _find_bytes_in_place(self, tensors: LocalTensors, bucket: Bucket) -> torch.Tensor | None:
        """Return the memory in `tensors` that is laid out as the bucket, if there is such."""
        if len(bucket.pieces) != 1:
            return None
        view = tensors.find_view(bucket.pieces[0])
        if view.device != self._device or view.dtype != get_dtype(bucket.dtype):
            return None
        if not view.is_contiguous() or view.is_conj() or view.is_neg():
            return None
        return view_bytes(view)

    def _reserve_buffer(
        self, tensors: LocalTensors, bucket: Bucket, slot: Hashable
    ) -> torch.Tensor:
        """Return as many bytes of the slot's buffer as the bucket has. The buffer grows to fit."""
        # Not every backend carries a message without bytes.
        needed_bytes = max(1, bucket.size_bytes)
        buffer = self._buffers.get(slot)
        if buffer is None or len(buffer) < needed_bytes:
            # With powers of two, a buffer grows only a few times.
            size_bytes = 1 << (needed_bytes - 1).bit_length()
            buffer = self._allocate(size_bytes, is_for_gpu=tensors.device.type == "cuda")
            self._buffers[slot] = buffer
        return buffer[:needed_bytes]

    def _allocate(self, size_bytes: int, *, is_for_gpu: bool) -> torch.Tensor:
        # The buffer outlives this call, and a later one may be outside of inference mode.
        with torch.inference_mode(False):
            if is_for_gpu and self._device.type == "cpu":
                try:
                    return torch.empty(size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
                except RuntimeError:
                    pass  # No more memory can be pinned. Pageable memory is only slower.
            return torch.empty(size_bytes, dtype=torch.uint8, device=self._device)


def copy_values(target: torch.Tensor, source: torch.Tensor) -> None:
    """Copy as `target.copy_(source)` does, but with little temporary memory."""
    if target.device == source.device:
        target.copy_(source)
        return
    # Between devices, torch first makes a contiguous copy in the right dtype of all that it copies.
    for part in Box.whole(target.shape).cut(_COPY_STEP_ELEMENTS):
        index = part.slices()
        target[index].copy_(source[index])


def view_bytes(contiguous: torch.Tensor) -> torch.Tensor:
    """Return the memory of a contiguous tensor as a flat tensor of bytes."""
    # `view(-1)` would keep the stride of a single element, and only a stride of 1 can become bytes.
    return contiguous.as_strided((contiguous.numel(),), (1,)).view(torch.uint8)


def _pair_views(
    tensors: LocalTensors, bucket: Bucket, buffer: torch.Tensor
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yield each piece of a bucket twice: as a view of `tensors`, and as a view of `buffer`."""
    sizes = [piece.box.size for piece in bucket.pieces]
    parts = buffer[: bucket.size_bytes].view(get_dtype(bucket.dtype)).split_with_sizes(sizes)
    for piece, part in zip(bucket.pieces, parts, strict=True):
        yield tensors.find_view(piece), part.view(piece.box.shape)
