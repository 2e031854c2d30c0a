"""Who gets what: shards, files, the ring, and the order of an epoch."""

from collections import Counter
from itertools import chain

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runtime import ConsistentHash, DatasetRegistry, MisuseError, ShardManager
from runtime.datasets.order import EpochOrder, make_shuffled_order
from runtime.datasets.shares import compute_share


def owners(manager, workers, epoch=0):
    shares = [manager.assign_shards(epoch, worker) for worker in workers]
    assert sorted(chain(*shares)) == list(range(manager.total_shards))
    assert max(map(len, shares)) - min(map(len, shares)) <= 1
    return {shard: worker for worker, share in zip(workers, shares, strict=True) for shard in share}


def test_imagenet_for_1_to_200_workers():
    (registry := DatasetRegistry()).register(
        "imagenet", "/nowhere", "parquet", total_samples=1_281_167
    )
    assert [s.end_sample - s.start_sample for s in registry.get_assignment("imagenet", 0, 0)] == [
        10_000
    ] * 128 + [1167]
    for count in range(1, 201):
        owners(ShardManager("d", 129, range(count), 42, True), range(count))


def test_one_more_worker_moves_only_its_share_without_any_memory():
    before, after = (
        owners(ShardManager("d", 10_000, range(n), shuffle=True), range(n)) for n in (100, 101)
    )
    assert sum(before[shard] != after[shard] for shard in before) == 99


@given(st.integers(0, 60), st.text("bcdefg", max_size=20))
def test_only_the_shards_of_who_comes_or_goes_move(shards, changes):
    manager, there = ShardManager("d", shards, ["a"], shuffle=True), {"a"}
    for worker in changes:
        before = owners(manager, there)
        (manager.remove_worker if worker in there else manager.add_worker)(worker)
        there ^= {worker}
        assert all(
            now == before[shard] or worker in (now, before[shard])
            for shard, now in owners(manager, there).items()
        )


def test_weights():
    (manager := ShardManager("d", 100, ["a"])).add_worker("b", 3)
    assert len(manager.assign_shards(0, "b")) == 75


@given(st.lists(st.integers(1, 1000), min_size=1, max_size=40), st.integers(1, 24))
def test_files_are_balanced_to_one_file(sizes, count):
    shares = [
        compute_share(rank, tuple((str(n), 1) for n in range(count)), range(len(sizes)), sizes)
        for rank in range(count)
    ]
    loads = [sum(sizes[file] for file in share) for share in shares]
    assert sorted(chain(*shares)) == list(range(len(sizes)))
    assert max(loads) - min(loads) <= max(sizes)
    assert sum(map(bool, shares)) == min(count, len(sizes))


@given(st.integers(1, 80), st.integers(1, 9), st.integers(0, 9))
def test_positions_cover_the_samples(total, size, epoch):
    order = EpochOrder(total, size, 1, epoch)
    found = [
        order.shards[place] * size + at
        for position in range(total)
        for place, at, _ in order.split_into_runs(position, position + 1)
    ]
    assert sorted(found) == list(range(total))


def test_the_order_is_the_same_in_every_release():
    assert make_shuffled_order(8, 1, 0) == [2, 4, 0, 1, 5, 3, 7, 6] != make_shuffled_order(8, 1, 1)


def test_the_ring():
    ring = ConsistentHash(list("abc"), weights={"c": 2})
    before = [ring.get_node_for_shard("d", n) for n in range(4000)]
    assert 1700 < Counter(before)["c"] < 2300
    (other := ConsistentHash.from_json(ring.to_json())).add_node("d")
    moved = Counter(
        now for n, old in enumerate(before) if (now := other.get_node_for_shard("d", n)) != old
    )
    assert list(moved) == ["d"]
    other.remove_node("d")
    assert [other.get_node(f"d:{n}") for n in range(4000)] == before


def test_a_number_is_no_name_for_a_new_worker():
    registry = DatasetRegistry()
    with pytest.raises(MisuseError, match="worker_id=1: give a name"):
        registry.add_worker(1)


@given(st.lists(st.integers(1, 4), max_size=12), st.integers(1, 4))
def test_the_shares_do_not_depend_on_the_unit_of_the_sizes(sizes, worker_count):
    changes = tuple((f"w-{rank}", 1.0) for rank in range(worker_count))
    order = range(len(sizes))
    scaled = [size * 8 for size in sizes]
    for rank in range(worker_count):
        share = compute_share(rank, changes, order, sizes)
        assert share == compute_share(rank, changes, order, scaled)


def test_a_ring_whose_last_node_has_left_says_so():
    ring = ConsistentHash(["a"])
    assert ring.get_node("key") == "a"
    ring.remove_node("a")
    with pytest.raises(MisuseError, match="the ring has no node"):
        ring.get_node("key")
