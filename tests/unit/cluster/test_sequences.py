"""Dynamic batching cuts sequences, and leaves images and lists whole."""

import numpy as np
import pytest
import torch

from runtime import BatchedDataDict, MisuseError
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


def cut_pairs(second, shard_count=1, **settings):
    """Return the shapes of `second` in the micro-batches of a row of two tokens and one of six."""
    ids = torch.tensor([[5, 6, 0, 0, 0, 0], [1, 2, 3, 4, 5, 6]])
    batch = BatchedDataDict(ids=ids, second=second, lengths=[2, 6])
    limits = {"max_tokens_per_microbatch": 6, "input_key": "ids", "input_lengths_key": "lengths"}
    shards, _ = batch.shard_by_batch_size(shard_count, dynamic_batching_args=limits | settings)
    return sorted(
        micro_batch["second"].shape[1]
        for shard in shards
        for micro_batch in shard.get_batch(0).make_microbatch_iterator_with_dynamic_shapes()
    )


@pytest.mark.parametrize("shard_count", [1, 2])
@pytest.mark.parametrize("convert", [torch.tensor, np.array])
def test_only_padding_is_cut_from_integers(convert, shard_count):
    labels = [[5, 6, -100, -100, -100, -100], [1, 2, 3, 4, 5, 6]]
    for padded in (labels, [list(range(6))] * 2):
        assert cut_pairs(convert(padded), shard_count) == [2, 6]

    rejected = [[1, 2, 3, 4, 5, 6], [5, 6, 0, 0, 0, 0]]
    left_padded = [[0, 0, 0, 0, 5, 6], [1, 2, 3, 4, 5, 6]]
    for tokens in map(convert, (rejected, left_padded)):
        with pytest.raises(MisuseError, match=r"'second' has more than padding.*sequence_keys"):
            cut_pairs(tokens, shard_count)
        assert cut_pairs(tokens, shard_count, sequence_keys=["ids"]) == [6, 6]
        assert cut_pairs(tokens, shard_count, sequence_keys=["second"]) == [2, 6]


@pytest.mark.parametrize(("keys", "words"), [("second", "a list"), (["secnod"], "'second'")])
def test_a_wrong_list_of_sequences_is_refused(keys, words):
    with pytest.raises(MisuseError, match=words):
        cut_pairs(torch.ones(2, 6), sequence_keys=keys)
