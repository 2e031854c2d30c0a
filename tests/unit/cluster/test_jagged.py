"""A batch takes and joins the rows of jagged tensors as it does those of others."""

import pytest
import torch

from runtime import BatchedDataDict, MisuseError

ROWS = [[1, 2, 3], [4], [5, 6], [7, 8, 9, 10]]


def make_batch():
    ids = torch.nested.nested_tensor(list(map(torch.tensor, ROWS)), layout=torch.jagged)
    positions = torch.stack([ids.values()] * 3)
    positions = torch.nested.nested_tensor_from_jagged(positions, ids.offsets(), jagged_dim=2)
    return BatchedDataDict(
        ids=ids, twice=ids * 2, positions=positions, lengths=list(map(len, ROWS))
    )


def list_rows(batch):
    rows = [row.tolist() for row in (batch["twice"] - batch["ids"]).unbind()]
    assert [row[2].tolist() for row in batch["positions"].unbind()] == rows
    return rows


def test_rows_are_taken():
    batch = make_batch()
    assert list_rows(batch.slice(1, 3)) == ROWS[1:3]
    assert list_rows(batch.select_indices([3, 0])) == [ROWS[3], ROWS[0]]
    assert list_rows(batch.chunk(1, 4).repeat_interleave(2)) == [[4], [4]]
    assert batch.slice(0, 0).slice(0, 0).size == 0


def test_micro_batches_are_joined_again():
    limits = {"max_tokens_per_microbatch": 4, "input_key": "ids", "input_lengths_key": "lengths"}
    shards, order = make_batch().shard_by_batch_size(2, dynamic_batching_args=limits)
    parts = [
        one for shard in shards for one in shard.make_microbatch_iterator_with_dynamic_shapes()
    ]
    joined = BatchedDataDict.from_batches([*parts, make_batch().slice(0, 0)])
    assert list_rows(joined.reorder_data(order)) == ROWS


def test_rows_are_truncated():
    ids = make_batch().truncate_tensors(1, 2)["ids"]
    assert [row.tolist() for row in ids.unbind()] == [row[:2] for row in ROWS]


def test_jagged_and_padded_parts_are_not_joined():
    with pytest.raises(MisuseError, match="'ids' differs"):
        BatchedDataDict.from_batches([{"ids": make_batch()["ids"]}, {"ids": torch.ones(1, 2)}])
