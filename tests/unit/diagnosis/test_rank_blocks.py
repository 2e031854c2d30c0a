"""The ranks of a process group travel as a few numbers."""

import itertools
import random

import numpy
import pytest

from runtime.diagnosis.rank_blocks import fold_ranks, unfold_ranks


@pytest.mark.parametrize("dimension_count", [1, 2, 3, 4])
def test_every_group_of_a_device_mesh_is_one_block(dimension_count):
    mesh = numpy.arange(8192).reshape(4, 128, 2, 8)
    for flattened in itertools.combinations(range(mesh.ndim), dimension_count):
        others = [dimension for dimension in range(mesh.ndim) if dimension not in flattened]
        group = mesh.transpose(*others, *flattened)[(-1,) * len(others)]
        ranks = tuple(group.flatten().tolist())
        blocks = fold_ranks(ranks)
        assert len(blocks) == 1
        assert len(blocks[0][1]) <= dimension_count
        assert unfold_ranks(blocks) == ranks


def test_a_group_of_all_ranks_but_one_is_two_blocks():
    ranks = tuple(rank for rank in range(8192) if rank != 77)
    assert fold_ranks(ranks) == ((0, ((77, 1),)), (78, ((8114, 1),)))


def test_any_ranks_come_back_in_their_order():
    generator = random.Random(0)
    for _ in range(2000):
        ranks = generator.sample(range(16), generator.randrange(17))
        for ordered in (tuple(ranks), tuple(sorted(ranks))):
            assert unfold_ranks(fold_ranks(ordered)) == ordered
