"""Whole pipelines on threads: each item arrives once, and what belongs together stays in order."""

import itertools
from collections import Counter, defaultdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from runtime import LocalEnvironment, MisuseError

PARALLELISM = st.integers(1, 3)
QUEUE_SIZES = st.sampled_from([1, 8, 1024])
RECORDS = st.lists(st.integers(0, 5), max_size=25)

# For each kind of operator, a function for it and what that does to a list.
STEPS = {
    "map": (lambda n: n + 1, lambda items: [n + 1 for n in items]),
    "filter": (lambda n: n % 3, lambda items: [n for n in items if n % 3]),
    "flat_map": (lambda n: [n] * (n % 3), lambda items: [n for n in items for _ in range(n % 3)]),
    "key_by": (lambda n: n % 4, list),
}


class TagWithReplica:
    def execute(self, item):
        return self.ctx.parallel_index, self.ctx.key, item


@settings(max_examples=25)
@given(
    RECORDS, st.lists(st.tuples(st.sampled_from(list(STEPS)), PARALLELISM, QUEUE_SIZES), max_size=4)
)
def test_any_chain_of_operators_gives_what_plain_python_gives(records, steps):
    env = LocalEnvironment()
    stream = env.from_collection(records)
    expected = records
    counts = {}
    for number, (kind, parallelism, queue_size) in enumerate(steps):
        function, apply_to_list = STEPS[kind]
        name = f"step{number}"
        add_operator = getattr(stream, kind)
        stream = add_operator(function, parallelism=parallelism, queue_size=queue_size, name=name)
        before = expected
        expected = apply_to_list(before)
        counts[name] = {"in": len(before), "out": len(expected), "errors": 0}
    items = stream.collect()

    result = env.submit()

    assert Counter(items) == Counter(expected)
    assert {name: result.counts[name] for name in counts} == counts


@settings(max_examples=25)
@given(RECORDS, PARALLELISM, PARALLELISM, QUEUE_SIZES)
def test_items_of_one_key_stay_together_and_in_order_through_later_operators(
    keys, first, second, queue_size
):
    env = LocalEnvironment()
    keyed = env.from_collection(list(enumerate(keys))).key_by(lambda record: record[1])
    numbers = keyed.map(lambda record: record[0], parallelism=first, queue_size=queue_size)
    tagged = numbers.map(TagWithReplica, parallelism=second, queue_size=queue_size).collect()

    env.submit()

    for key in set(keys):
        arrived = [(replica, number) for replica, own_key, number in tagged if own_key == key]
        assert len({replica for replica, _ in arrived}) == 1
        assert [number for _, number in arrived] == [n for n, k in enumerate(keys) if k == key]


@settings(max_examples=25)
@given(RECORDS, RECORDS, PARALLELISM)
def test_a_join_meets_each_pair_of_equal_keys_once(left, right, parallelism):
    class Pairs:
        def open(self):
            self.seen = defaultdict(list)

        def execute(self, item, key, side):
            self.seen[key, side].append(item)
            others = self.seen[key, 1 - side]
            return [(other, item) if side else (item, other) for other in others]

    env = LocalEnvironment()
    lefts = env.from_collection(range(len(left))).key_by(lambda row: left[row])
    rights = env.from_collection(range(len(right))).key_by(lambda row: right[row], parallelism=2)
    pairs = lefts.connect(rights).join(Pairs, parallelism=parallelism).collect()

    env.submit()

    all_pairs = itertools.product(range(len(left)), range(len(right)))
    assert sorted(pairs) == [(a, b) for a, b in all_pairs if left[a] == right[b]]


def test_each_reader_of_a_stream_gets_its_own_copy_of_every_item(env):
    def append_end(tokens):
        tokens.append("end")
        return tokens

    prompts = [["a"], ["b"]]
    stream = env.from_collection(prompts)
    changed = stream.map(append_end).collect()
    unchanged = stream.collect()
    env.submit()
    assert changed == [["a", "end"], ["b", "end"]]
    assert unchanged == prompts == [["a"], ["b"]]


def test_a_broadcast_reaches_all_replicas_of_the_next_operator_only(env):
    everywhere = env.from_collection(["weights"]).key_by(len, strategy="broadcast")
    replicas = everywhere.map(TagWithReplica, parallelism=3)
    items = replicas.map(lambda tagged: tagged[0], parallelism=2).collect()
    env.submit()
    assert sorted(items) == [0, 1, 2]


def test_a_comap_gets_each_input_by_its_own_method(env):
    class Sides:
        def map0(self, item):
            return "left", item

        def map1(self, item):
            return "right", item

    numbers = env.from_collection([1, 2])
    items = numbers.connect(numbers).comap(Sides, parallelism=2).collect()
    env.submit()
    assert sorted(items) == [("left", 1), ("left", 2), ("right", 1), ("right", 2)]


def test_each_replica_runs_the_whole_source(env):
    items = env.from_source(lambda: iter("ab"), parallelism=2).collect()
    env.submit()
    assert sorted(items) == ["a", "a", "b", "b"]


def test_replicas_and_operators_do_not_share_an_object(env):
    class Count:
        seen = 0

        def execute(self, item):
            self.seen += 1
            return self.seen

    count = Count()
    numbers = env.from_collection(range(4))
    first = numbers.map(count).collect()
    second = numbers.map(count, parallelism=2).collect()
    env.submit()
    assert first == [1, 2, 3, 4]
    assert sorted(second) == [1, 1, 2, 2]


def test_another_submit_runs_all_again_and_adds_to_the_list(env):
    items = env.from_collection([1, 2]).collect()
    env.submit()
    assert env.submit().counts["collect"]["in"] == 2
    assert items == [1, 2, 1, 2]


def test_another_submit_is_refused_if_the_collection_was_an_iterator(env):
    env.from_collection(iter([1]), name="lines").collect()
    env.submit()
    with pytest.raises(MisuseError, match="lines is an iterator that the last run has consumed"):
        env.submit()


def test_a_pipeline_that_runs_cannot_be_submitted(env):
    env.from_source(lambda: None).collect()
    assert env.stop() is None
    env.submit(blocking=False)
    with pytest.raises(MisuseError, match="test is already running"):
        env.submit()


@pytest.mark.parametrize("items", ["text", b"bytes", 3, None])
def test_one_item_is_no_collection(env, items):
    with pytest.raises(MisuseError, match="takes a list or another iterable"):
        env.from_collection(items)


def test_a_wrong_service_is_refused(env):
    with pytest.raises(MisuseError, match="takes no constructor arguments"):
        env.register_service("judge", len, "argument")
    with pytest.raises(MisuseError, match="concurrency=0"):
        env.register_service("judge", len, concurrency=0)
    assert not env.graph.service_nodes
