"""Operators that are objects with `__call__`, and keywords that the pipeline takes for itself."""

import threading

import pytest

from runtime.errors import MisuseError


class Gather:
    def __init__(self):
        self.items = []

    def __call__(self, item):
        self.items.append(item)

    def close(self):
        return [(self.ctx.parallel_index, self.items)]


@pytest.mark.parametrize(
    ("parallelism", "expected"), [(1, [(0, [0, 1, 2])]), (2, [(0, [0, 2]), (1, [1])])]
)
def test_each_replica_and_each_use_closes_an_object_of_its_own(env, parallelism, expected):
    gather = Gather()
    numbers = env.from_collection(range(3))
    found = [numbers.flat_map(gather, parallelism=parallelism).collect() for _ in range(2)]
    env.submit()
    assert list(map(sorted, found)) == [expected, expected]


def test_an_object_with_hooks_that_cannot_be_copied_is_refused(env):
    gather = Gather()
    gather.lock = threading.Lock()
    with pytest.raises(MisuseError, match=r"has close\(\), .* cannot be copied"):
        env.from_collection(range(3)).sink(gather, parallelism=2)


def test_an_open_and_a_ctx_that_mean_something_else_are_left_alone(env):
    class Reader:
        ctx = "mine"

        def open(self, path):
            return f"{self.ctx} {path}"

        __call__ = open

        def close(self):
            pass

    items = env.from_collection(["a"]).map(Reader()).collect()
    env.submit()
    assert items == ["mine a"]


def test_an_object_without_hooks_is_shared(env):
    class Model:
        def __call__(self, item):
            return id(self)

    model = Model()
    items = env.from_collection(range(2)).map(model, parallelism=2).collect()
    env.submit()
    assert items == [id(model)] * 2


def test_a_name_that_does_not_reach_the_class_is_refused(env):
    class Model:
        def __init__(self, name="small"):
            pass

        def execute(self, item):
            pass

    numbers = env.from_collection([1])
    numbers.map(Model, "large", name="by position")
    numbers.map(lambda name: name, name="the item")
    with pytest.raises(
        MisuseError, match="name= is an option of the pipeline, so it does not reach"
    ):
        numbers.map(Model, name="large")
