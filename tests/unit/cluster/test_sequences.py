"""Dynamic batching cuts sequences, and leaves images and lists whole."""

import pytest
import torch

from runtime import BatchedDataDict
from runtime.base.logs import warn_once
from runtime.cluster import sequences


@pytest.fixture(autouse=True)
def _forget_earlier_batches():
    warn_once.cache_clear()
    sequences._width_matches.clear()


def cut(width, input_key="ids", **columns):
    """Return the micro-batch of a row with two tokens, from a batch whose text is so wide."""
    batch = BatchedDataDict(columns, ids=torch.ones(2, width), lengths=torch.tensor([2, width]))
    limits = {"max_tokens_per_microbatch": width, "input_lengths_key": "lengths"}
    [shard], _ = batch.shard_by_batch_size(1, None, False, limits | {"input_key": input_key})
    micro_batches = shard.make_microbatch_iterator_with_dynamic_shapes()
    return min(micro_batches, key=lambda micro_batch: micro_batch["lengths"].max())


def test_images_as_wide_as_the_text_stay_whole(caplog):
    micro_batch = cut(8, pixel_values=torch.ones(2, 8, 3), mask=torch.ones(2, 8))
    assert micro_batch["pixel_values"].shape == (1, 8, 3)
    assert micro_batch["mask"].shape == (1, 2)
    assert not caplog.text


def test_patches_that_are_the_sequences_are_cut():
    images = {"pixel_values": torch.ones(2, 8, 3), "pixel_attention_mask": torch.ones(2, 8)}
    assert cut(8, "pixel_values", **images)["pixel_attention_mask"].shape == (1, 2)


@pytest.mark.parametrize("widths", [(7, 8, 8), (8, 9, 9)])
def test_a_column_that_has_the_width_by_chance_is_told_once(caplog, widths):
    for width in widths:
        cut(width, frames=torch.ones(2, 8), mask=torch.ones(2, width), top=torch.ones(2, 3))
    (warning,) = caplog.messages
    assert "cuts 'frames'" in warning


def test_a_list_of_rows_stays_whole():
    assert cut(8, input_values=list(torch.rand(2, 8)))["input_values"][0].shape == (8,)


def test_features_of_tokens_are_cut_quietly_under_any_name(caplog):
    assert cut(8, image_embeds=torch.rand(2, 8, 3))["image_embeds"].shape == (1, 2, 3)
    assert not caplog.text
