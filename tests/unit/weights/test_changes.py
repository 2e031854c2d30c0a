"""Check that changes lead to the new bytes exactly, or say that they have not."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime.weights.changes import apply_changes, encode_changes

QUICK = settings(max_examples=100, deadline=None, derandomize=True, database=None)


@st.composite
def buckets(draw):
    """Return old and new bytes, and their changes from several parts."""
    sizes = draw(st.lists(st.integers(1, 5000), min_size=1, max_size=4))
    share = draw(st.sampled_from([0, 0.001, 0.015, 0.3, 1]))
    random = np.random.default_rng(draw(st.integers(0, 1000)))
    old = random.integers(256, size=sum(sizes), dtype=np.uint8)
    new = old + (random.random(len(old)) < share)
    ends = np.cumsum(sizes)[:-1]
    parts = zip(np.split(old, ends), np.split(new, ends), strict=True)
    return old, new, encode_changes(parts)


@QUICK
@given(buckets())
def test_changes_lead_to_the_new_bytes_also_when_they_are_applied_twice(bucket):
    old, new, encoded = bucket
    for _ in range(2):
        assert apply_changes(old, encoded)
        assert old.tobytes() == new.tobytes()


@QUICK
@given(buckets(), st.integers(0, 2**20))
def test_a_wrong_base_is_found_unless_the_changes_overwrite_it(bucket, place):
    old, new, encoded = bucket
    old[place % len(old)] ^= 1
    assert apply_changes(old, encoded) == (old.tobytes() == new.tobytes())


@QUICK
@given(
    buckets(), st.integers(0, 30) | st.integers(0, 2**20), st.integers(0, 5), st.binary(max_size=5)
)
def test_malformed_changes_neither_raise_nor_pass_nor_write_beside_the_bucket(
    bucket, place, removed_count, inserted
):
    old, new, encoded = bucket
    place %= len(encoded) + 1
    malformed = encoded[:place] + inserted + encoded[place + removed_count :]
    memory = np.pad(old, 64)
    if apply_changes(memory[64:-64], malformed):
        assert memory[64:-64].tobytes() == new.tobytes()
    assert not memory[:64].any()
    assert not memory[-64:].any()
    assert not apply_changes(old, encoded[: place % len(encoded)])


@pytest.mark.parametrize("gap", [1, 255, 256, 257, 2**16, 2**19 - 1])
def test_each_length_of_a_gap_is_kept(gap):
    old = np.zeros(2**20, np.uint16)
    new = old.copy()
    new[[gap - 1, 2 * gap - 1]] = 0x8000  # As floats, these would equal the old zeros.
    encoded = encode_changes([(old.view(np.uint8), new.view(np.uint8))])
    assert len(encoded) < 100
    assert apply_changes(old.view(np.uint8), encoded)
    assert np.array_equal(old, new)


@pytest.mark.parametrize("dtype", [np.uint8, np.uint16, np.uint32])
def test_a_typical_step_takes_less_than_a_twentieth_whatever_the_size_of_an_element(dtype):
    old = np.zeros(2**18, dtype)
    is_changed = np.random.default_rng(0).random(len(old)) < 0.015
    new = np.where(is_changed, ~old, old)
    assert len(encode_changes([(old.view(np.uint8), new.view(np.uint8))])) < 0.05 * new.nbytes


def test_changes_without_old_bytes_need_no_base():
    new = np.arange(255, dtype=np.uint8)
    bucket = np.zeros_like(new)
    assert apply_changes(bucket, encode_changes([(None, new)]))
    assert np.array_equal(bucket, new)
