"""Dynamic batching cuts sequences, and leaves images and lists whole."""

import numpy as np
import pytest
import torch

from runtime import BatchedDataDict, MisuseError
from runtime.cluster import sequences
from tests.unit.cluster.micro_batches import cut


@pytest.fixture(autouse=True)
def _forget_earlier_batches():
    sequences._fixed_columns.clear()


def test_images_as_wide_as_the_text_stay_whole(caplog):
    micro_batch = cut(8, pixel_values=torch.ones(2, 8, 3), mask=torch.ones(2, 8))
    assert micro_batch["pixel_values"].shape == (1, 8, 3)
    assert micro_batch["mask"].shape == (1, 2)
    assert not caplog.text


def test_patches_that_are_the_sequences_are_cut():
    images = {"pixel_values": torch.ones(2, 8, 3), "pixel_attention_mask": torch.ones(2, 8)}
    assert cut(8, "pixel_values", **images)["pixel_attention_mask"].shape == (1, 2)


def test_a_column_of_a_fixed_width_stays_whole_where_the_tokens_have_that_width():
    for width in (7, 8, 9, 8):
        micro_batch = cut(width, frames=torch.rand(2, 8), logprobs=torch.ones(2, width))
        assert micro_batch["frames"].shape == (1, 8)
        assert micro_batch["logprobs"].shape == (1, 2)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_only_padding_is_cut_from_floats(dtype):
    values = torch.arange(16, dtype=dtype).reshape(2, 8)
    with pytest.raises(MisuseError, match=r"'frames' has more than padding.*sequence_keys"):
        cut(8, frames=values)
    for padding in (0, -torch.inf, torch.nan):
        values[0, 2:] = padding
        assert cut(8, logprobs=values.clone().requires_grad_())["logprobs"].tolist() == [[0, 1]]


def test_a_name_may_stand_for_a_value_of_each_token_and_then_of_each_row():
    for _ in range(2):
        assert cut(8, advantages=torch.rand(2, 1).expand(2, 8))["advantages"].shape == (1, 2)
        assert cut(8, advantages=torch.rand(2, 1))["advantages"].shape == (1, 1)


def test_a_list_of_rows_stays_whole():
    assert cut(8, input_values=list(torch.rand(2, 8)))["input_values"][0].shape == (8,)


def test_features_of_tokens_are_cut_quietly_under_any_name(caplog):
    assert cut(8, image_embeds=torch.ones(2, 8, 3))["image_embeds"].shape == (1, 2, 3)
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
