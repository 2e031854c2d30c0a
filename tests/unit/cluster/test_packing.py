"""Rows into micro-batches: each row once, within the budget, and equally many for each shard."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime.cluster.packing import plan_packed, plan_padded
from runtime.errors import MisuseError

BUDGET = 16


@st.composite
def batches(draw):
    """Draw the lengths of a table, rows of it, and a number of shards that divides those."""
    shards = draw(st.integers(1, 4))
    count = shards * draw(st.integers(1, 6))
    skipped = draw(st.integers(0, 3))
    total = skipped + count
    lengths = draw(st.lists(st.integers(0, BUDGET), min_size=total, max_size=total))
    return range(skipped, total), lengths, shards


def micro_batches_of(shards):
    return [micro_batch for shard in shards for micro_batch in shard]


def assert_each_row_once_and_shards_in_step(found, rows, shards):
    micro_batches = micro_batches_of(found)
    assert sorted(row for micro_batch in micro_batches for row in micro_batch) == list(rows)
    assert all(micro_batches)
    # Under FSDP a shard with one micro-batch more would wait for the others for ever.
    assert [len(shard) for shard in found] == [len(found[0])] * shards


@given(batches())
def test_padded_micro_batches_hold_each_row_once_within_the_budget(batch):
    rows, lengths, shards = batch
    found = plan_padded(rows, lengths, shards, BUDGET)
    assert_each_row_once_and_shards_in_step(found, rows, shards)
    for micro_batch in micro_batches_of(found):
        assert len(micro_batch) * max(lengths[row] for row in micro_batch) <= BUDGET
    for shard in found:
        assert sum(map(len, shard)) == len(rows) // shards


@given(batches(), st.booleans())
def test_packed_micro_batches_hold_each_row_once_within_the_budget(batch, in_order):
    rows, lengths, shards = batch
    found = plan_packed(rows, lengths, shards, BUDGET, in_order=in_order)
    assert_each_row_once_and_shards_in_step(found, rows, shards)
    for micro_batch in micro_batches_of(found):
        assert sum(lengths[row] for row in micro_batch) <= BUDGET


@given(batches())
def test_concatenative_packing_keeps_the_order_of_the_rows(batch):
    rows, lengths, shards = batch
    found = plan_packed(rows, lengths, shards, BUDGET, in_order=True)
    step_by_step = micro_batches_of(zip(*found, strict=True))
    assert [row for micro_batch in step_by_step for row in micro_batch] == list(rows)


def test_rows_of_like_length_are_padded_together():
    lengths = [8, 1, 7, 2, 4, 4]
    assert plan_padded(range(6), lengths, 1, budget=16) == [[[1, 3, 4, 5], [2, 0]]]


def test_best_fit_puts_a_row_where_it_leaves_least_room():
    # The row of 1 fits beside 8, and beside 6 and 3, where it fills the micro-batch.
    lengths = [1, 3, 6, 8]
    assert plan_packed(range(4), lengths, 1, budget=10, in_order=False) == [[[2, 1, 0], [3]]]


def test_shards_get_micro_batches_of_like_size_in_the_same_step():
    lengths = [10, 6, 4, 7, 7]
    found = plan_packed(range(5), lengths, 2, budget=10, in_order=False)
    tokens = [[sum(lengths[row] for row in rows) for rows in shard] for shard in found]
    assert tokens == [[10, 7], [10, 7]]


def test_a_micro_batch_is_halved_so_that_no_shard_is_idle():
    assert plan_packed(range(4), [1, 1, 1, 1], 2, BUDGET, in_order=True) == [[[0, 1]], [[2, 3]]]


def test_rows_that_cannot_keep_the_shards_in_step_are_refused():
    lengths = [BUDGET] * 3
    with pytest.raises(MisuseError, match="too few rows"):
        plan_padded(range(3), lengths, 2, BUDGET)
    with pytest.raises(MisuseError, match="too few rows"):
        plan_packed(range(3), lengths, 2, BUDGET, in_order=False)


@given(batches())
def test_padded_shards_are_cut_at_the_same_rows(batch):
    rows, lengths, shards = batch
    sizes = [list(map(len, shard)) for shard in plan_padded(rows, lengths, shards, BUDGET)]
    assert sizes == [sizes[0]] * shards


def test_a_shard_with_a_row_less_keeps_in_step():
    assert plan_padded(range(5), [1, 1, 1, 9, 9], 2, BUDGET) == [[[0, 2], [4]], [[1], [3]]]


def test_long_rows_run_beside_long_rows_although_all_micro_batches_are_nearly_full():
    lengths = [32_000, 31_000, *[4_000] * 15, 3_500]
    by_work = plan_packed(range(18), lengths, 2, budget=32_000, in_order=False)
    assert [list(map(len, shard)) for shard in by_work] == [[1, 8], [1, 8]]
    by_tokens = plan_packed(range(18), lengths, 2, budget=32_000, in_order=False, by_tokens=True)
    assert [list(map(len, shard)) for shard in by_tokens] == [[1, 8], [8, 1]]


def test_short_rows_are_ordered_by_their_tokens():
    # By attention alone, the row of 3,000 would come before the three of 1,350.
    lengths = [3_000, 1_350, 1_350, 1_350]
    assert plan_packed(range(4), lengths, 1, budget=4_096, in_order=False) == [[[1, 2, 3], [0]]]
