"""The stages of a dataset lose no sample and repeat none."""

from hypothesis import example, given
from hypothesis import strategies as st

from runtime import ShardedDataset


@given(length=st.integers(1, 30), size=st.integers(1, 8), drop_last=st.booleans())
@example(length=5, size=4, drop_last=False)
def test_batches_hold_every_sample_unless_a_short_last_one_is_dropped(length, size, drop_last):
    samples = list(range(length))
    expected = [samples[start : start + size] for start in range(0, length, size)]
    if drop_last and length % size:
        expected.pop()

    assert list(ShardedDataset(samples).batch(size, drop_last)) == expected
