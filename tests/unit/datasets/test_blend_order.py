"""The order of a blend keeps its proportions everywhere, and can be entered at any position."""

from fractions import Fraction

from hypothesis import example, given
from hypothesis import strategies as st

from runtime.datasets.blend_order import BlendOrder

WEIGHTS = st.lists(st.floats(0.001, 1000) | st.integers(1, 9), min_size=1, max_size=12)
POSITIONS = st.integers(0, 300) | st.integers(0, 10**10)


@given(WEIGHTS, POSITIONS)
def test_each_source_gives_its_samples_one_after_the_other(weights, start):
    order = BlendOrder(weights)
    counts = order.count(start)
    assert sum(counts) == start
    for position in range(start, start + 40):
        source, before = order.locate(position)
        assert before == counts[source]
        counts[source] += 1
    assert counts == order.count(start + 40)


@given(WEIGHTS, POSITIONS)
@example([100] + [1] * 100, 150)  # The small sources must not all come at once.
@example([1, 1, 1, 2, 3, 5, 8, 13, 21, 34, 55], 72)  # These make the deepest tree.
def test_no_source_is_ever_two_samples_from_its_share(weights, length):
    total = sum(map(Fraction, weights))
    for weight, count in zip(weights, BlendOrder(weights).count(length), strict=True):
        assert abs(count - length * Fraction(weight) / total) < 2


@given(st.lists(st.tuples(st.integers(1, 50), st.integers(1, 10**6)), min_size=1, max_size=5))
def test_the_lengths_at_which_sources_run_out_are_exact(sources):
    weights, sizes = zip(*sources, strict=True)
    order = BlendOrder(weights)

    def count_left_over(length):
        return [size - count for size, count in zip(sizes, order.count(length), strict=True)]

    first = order.find_first_exhausted(sizes)
    assert min(count_left_over(first)) == 0
    assert min(count_left_over(first + 1)) == -1
    last = order.find_all_exhausted(sizes)
    assert max(count_left_over(last)) == 0
    assert max(count_left_over(last - 1)) == 1


def test_the_length_of_an_epoch_takes_few_counts_however_many_sources_there_are(monkeypatch):
    order = BlendOrder(range(1, 301))
    lengths = []
    count = order.count
    monkeypatch.setattr(order, "count", lambda length: lengths.append(length) or count(length))
    order.find_first_exhausted([10**4] * 300)
    order.find_all_exhausted([10**4] * 300)
    assert len(lengths) < 120


def test_the_order_that_stored_positions_refer_to_stays():
    for weights in ([0.5, 0.3, 0.2], [50, 30, 20]):
        order = BlendOrder(weights)
        assert [order.locate(position)[0] for position in range(10)] == [
            0,
            1,
            0,
            2,
            0,
            1,
            0,
            2,
            0,
            1,
        ]
