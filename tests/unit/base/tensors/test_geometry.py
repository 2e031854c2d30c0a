"""The geometry of shards, compared with cutting and counting elements one by one."""

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime.base.tensors.geometry import Box, Flaw, Split, Tile, find_flaws, locate_shard


def chunk(array, dim, parts, part):
    length = -(-array.shape[dim] // parts)
    return array[(slice(None),) * dim + (slice(part * length, (part + 1) * length),)]


@st.composite
def splits(draw):
    parts = draw(st.integers(1, 4))
    part = draw(st.integers(0, parts - 1))
    return Split(draw(st.integers(0, 1)), parts, part, sections=draw(st.integers(1, 3)))


def pairs(low, high):
    return st.tuples(st.integers(low, high), st.integers(low, high))


def test_a_fused_weight_has_a_tile_in_each_half():
    assert locate_shard((8, 3), [Split(dim=0, parts=2, part=1, sections=2)]) == [
        Tile(Box((2, 0), (2, 3)), local=Box((0, 0), (2, 3))),
        Tile(Box((6, 0), (2, 3)), local=Box((2, 0), (2, 3))),
    ]


def test_fsdp_over_tensor_parallelism_is_one_box():
    (tile,) = locate_shard((8,), [Split(0, parts=2, part=1, sections=2), Split(0, parts=2, part=0)])
    assert tile.box == Box((2,), (2,))


def test_a_scalar_is_one_element():
    (tile,) = locate_shard((), [])
    assert list(find_flaws(Box.whole(()), [tile.box])) == []
    assert list(find_flaws(Box.whole(()), [])) == [Flaw((), 0)]


@settings(max_examples=100)
@given(pairs(0, 17), st.lists(splits(), max_size=3))
def test_tiles_hold_what_cutting_the_tensor_leaves(shape, cuts):
    whole = np.arange(np.prod(shape)).reshape(shape)
    expected = whole
    for cut in cuts:
        sections = [chunk(expected, cut.dim, cut.sections, n) for n in range(cut.sections)]
        kept = [chunk(section, cut.dim, cut.parts, cut.part) for section in sections]
        expected = np.concatenate(kept, cut.dim)

    tiles = locate_shard(shape, cuts)
    local = np.full(expected.shape, -1)
    for tile in tiles:
        local[tile.local.slices()] = whole[tile.box.slices()]
    assert np.array_equal(local, expected)
    assert sum(tile.box.size for tile in tiles) == expected.size


@settings(max_examples=100)
@given(st.builds(Box, pairs(0, 2), pairs(0, 3)), st.lists(st.builds(Box, pairs(0, 3), pairs(0, 5))))
def test_flaws_are_the_elements_not_covered_once(region, boxes):
    counts = np.zeros((8, 8), int)
    for box in boxes:
        counts[box.slices()] += 1
    flaws = list(find_flaws(region, boxes))
    assert all(counts[flaw.element] == flaw.times for flaw in flaws)
    assert {flaw.times for flaw in flaws} == set(counts[region.slices()].flat) - {1}


def test_cutting_and_subtracting_keep_each_element_once():
    box = Box((1, 2, 3), (3, 4, 5))
    for max_size in (1, 4, 7, 25, 60):
        parts = list(box.cut(max_size))
        assert max(part.size for part in parts) <= max_size
        assert parts == sorted(parts)
        assert all(map(box.contains, parts))
        assert list(find_flaws(box, parts)) == []

    hole = Box((2, 0, 4), (1, 4, 2))
    assert list(find_flaws(box, [hole, *box.subtract(hole)])) == []
    assert box.subtract(box) == []
