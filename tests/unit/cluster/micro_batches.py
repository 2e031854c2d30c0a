"""Cut a micro-batch from a padded batch."""

import torch

from runtime import BatchedDataDict


def cut(width, input_key="ids", **columns):
    """Return the micro-batch of a row with two tokens, from a batch whose text is so wide."""
    batch = BatchedDataDict(columns, ids=torch.ones(2, width), lengths=torch.tensor([2, width]))
    limits = {"max_tokens_per_microbatch": width, "input_lengths_key": "lengths"}
    [shard], _ = batch.shard_by_batch_size(1, None, False, limits | {"input_key": input_key})
    micro_batches = shard.make_microbatch_iterator_with_dynamic_shapes()
    return min(micro_batches, key=lambda micro_batch: micro_batch["lengths"].max())
