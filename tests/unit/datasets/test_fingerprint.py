"""A fingerprint follows a dataset's values, and not the way in which they are held."""

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset

from runtime.datasets.fingerprint import compute_fingerprint


def test_subsets_and_concatenations_have_the_fingerprint_of_their_samples():
    parts = ConcatDataset([["a"], ["b", "c"], Subset(["x", "e", "d"], [2, 1])])
    assert compute_fingerprint(parts) == compute_fingerprint(list("abcde"))


@pytest.mark.parametrize(
    "wrap", [int, str, lambda n: b"%d" % n, np.int8, torch.tensor, lambda n: {"ids": [n]}]
)
def test_another_first_or_last_value_gives_another_fingerprint(wrap):
    datasets = [[0] * 100, [1] + [0] * 99, [0] * 99 + [1]]
    assert len({compute_fingerprint(list(map(wrap, values))) for values in datasets}) == 3


def test_paths_addresses_and_the_order_of_keys_do_not_count():
    first = {"image": {"bytes": b"1", "path": "here"}, "objects": np.array([object()]), "n": 1}
    second = {"n": 1, "objects": np.array([object()]), "image": {"bytes": b"1", "path": "there"}}
    assert compute_fingerprint([first]) == compute_fingerprint([second])
