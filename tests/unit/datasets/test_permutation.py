"""The shuffled order of map-style datasets."""

from collections import Counter

import numpy as np
import pytest

from runtime.datasets.permutation import Permutation


@pytest.mark.parametrize("length", [1, 2, 255, 256, 257, 4097, 20_000])
def test_each_number_comes_once(length):
    numbers = Permutation(length, seed=1, epoch=2).look_up(range(length))
    assert sorted(numbers) == list(range(length))


def test_the_order_is_the_same_in_every_release():
    assert Permutation(10, seed=0, epoch=0).look_up(range(10)) == [2, 9, 3, 4, 8, 7, 6, 0, 1, 5]
    assert Permutation(10**8, seed=7, epoch=3).look_up([0, 10**8 - 1, 5]) == [
        96725922,
        81185654,
        72120201,
    ]


def test_no_number_prefers_a_place():
    firsts = Counter(Permutation(250, seed, 0).look_up([0])[0] // 50 for seed in range(100))
    assert min(firsts[fifth] for fifth in range(5)) >= 10

    numbers = Permutation(20_000, seed=0, epoch=0).look_up(range(20_000))
    assert abs(np.corrcoef(numbers, range(20_000))[0, 1]) < 0.03
    assert abs(np.corrcoef(numbers[1:], numbers[:-1])[0, 1]) < 0.03
