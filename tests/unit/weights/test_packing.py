"""Buckets are copied only where they must be. `test_plan.py` checks the values that arrive."""

import torch

from runtime.base.geometry import Box
from runtime.weights.layouts import Bucket, TensorPiece
from runtime.weights.packing import BucketBuffers
from runtime.weights.shards import locate_tensors

CPU = torch.device("cpu")
ROWS = Bucket("float32", 32, (TensorPiece("w", Box((2, 0), (2, 4))),))
COLUMNS = Bucket("float32", 32, (TensorPiece("w", Box((0, 2), (4, 2))),))


def test_a_contiguous_piece_of_the_right_dtype_travels_in_place():
    weight = torch.zeros(4, 4)
    tensors = locate_tensors({"w": weight}, writable=True)
    buffers = BucketBuffers(CPU)
    assert buffers.pack(tensors, ROWS, 0).data_ptr() == weight[2].data_ptr()
    assert buffers.prepare(tensors, ROWS, 0).data_ptr() == weight[2].data_ptr()


def test_each_slot_keeps_one_buffer_also_past_inference_mode():
    tensors = locate_tensors({"w": torch.zeros(4, 4)}, writable=False)
    buffers = BucketBuffers(CPU)
    with torch.inference_mode():
        first = buffers.pack(tensors, COLUMNS, 0)
    assert buffers.pack(tensors, COLUMNS, 1).data_ptr() != first.data_ptr()
    assert buffers.pack(tensors, COLUMNS, 0).data_ptr() == first.data_ptr()
