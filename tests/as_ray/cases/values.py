"""`put`, `get`, `wait`, and what can travel."""

import argparse
import collections
import concurrent.futures

import numpy as np
import pytest
import ray


@ray.remote(max_concurrency=8)
class Helper:
    def echo(self, value):
        return value

    def after(self, gate, value):
        gate.wait()
        return value

    def apply(self, function, *args):
        return function(*args)


@pytest.fixture(scope="module")
def helper(session):
    return Helper.remote()


def test_types_arrive_as_they_were(helper):
    Point = collections.namedtuple("Point", "x y")
    values = [None, True, 2**80, -0.5, "größe", b"\0", (1, [2]), {3}, {(1, 2): "a"}, Point(1, 2)]
    values += [argparse.Namespace(lr=0.1), collections.OrderedDict(b=1, a=2), np.float32(2)]
    for way in (ray.put, helper.echo.remote):
        got = ray.get([way(value) for value in values])
        assert got == values
        assert list(map(type, got)) == list(map(type, values))


def test_put_takes_the_value_as_it_is_and_each_get_gives_a_copy():
    value = {"steps": [1], "weights": np.zeros(300_000)}
    ref = ray.put(value)
    value["steps"].append(2)
    value["weights"][:] = 1
    first = ray.get(ref)
    first["steps"].append(3)
    if first["weights"].flags.writeable:  # Ray's are not
        first["weights"][:] = 2
    got = ray.get(ref)
    assert got["steps"] == [1]
    assert not got["weights"].any()


def test_a_large_array_goes_there_and_back(helper):
    array = np.arange(4_000_000, dtype=np.int64).reshape(2000, 2000).T
    got = ray.get(helper.echo.remote(array))
    assert got.dtype == array.dtype
    assert np.array_equal(got, array)


def test_lambdas_and_local_classes_travel(helper):
    offset = 5

    class Local:
        def __init__(self, n):
            self.n = n

    got = ray.get(helper.apply.remote(lambda item: Local(item.n + offset), Local(1)))
    assert isinstance(got, Local)
    assert got.n == 6


def test_get_of_a_list_keeps_order_and_repeats(helper):
    a = helper.echo.remote("a")
    b = ray.put("b")
    assert ray.get([b, a, b, a]) == ["b", "a", "b", "a"]
    assert ray.get([]) == []


def test_get_with_timeout_gives_up_the_wait_not_the_call(helper, gate):
    go = gate("go")
    ref = helper.after.remote(go, "late")
    for timeout in (0, 0.2):
        with pytest.raises(ray.exceptions.GetTimeoutError) as caught:
            ray.get(ref, timeout=timeout)
        assert isinstance(caught.value, TimeoutError)
    go.open()
    assert ray.get(ref) == "late"


def test_wait_gives_both_lists_in_the_order_of_its_input(helper, gate):
    go = gate("go")
    slow = [helper.after.remote(go, n) for n in range(2)]
    first = helper.echo.remote(1)
    second = ray.put(2)
    ready, rest = ray.wait([slow[1], second, slow[0], first], num_returns=2)
    assert (ready, rest) == ([second, first], [slow[1], slow[0]])
    assert ray.wait(slow, timeout=0) == ([], slow)


def test_wait_gives_no_more_than_num_returns_and_refuses_nonsense():
    refs = [ray.put(n) for n in range(4)]
    ready, rest = ray.wait(refs)
    assert len(ready) == 1
    assert set(ready + rest) == set(refs)
    assert ray.wait([]) == ([], [])
    with pytest.raises(ValueError):
        ray.wait(refs, num_returns=5)
    with pytest.raises(TypeError):
        ray.wait(refs[0])


def test_threads_of_the_driver_put_call_and_get(helper):
    def work(n):
        return ray.get(helper.echo.remote(ray.put(n)))

    with concurrent.futures.ThreadPoolExecutor(6) as pool:
        assert list(pool.map(work, range(60))) == list(range(60))


def test_no_two_arguments_share_a_part():
    def train(policy, reference, *, layer):
        policy["layer"][0] = policy["layer"][0] + 1
        reference["layer"][0] = reference["layer"][0] + ray.get(reference["bias"])
        return [float(each[0][-1]) for each in (policy["layer"], reference["layer"], layer)]

    @ray.remote
    class Trainer:
        def __init__(self, *args, **kwargs):
            self.of_constructor = train(*args, **kwargs)

        def train(self, *args, **kwargs):
            return self.of_constructor, train(*args, **kwargs)

    for size in (1, 100_000):
        layer = [np.zeros(size)]
        model = {"layer": layer, "bias": ray.put(5)}
        trainer = Trainer.remote(model, model, layer=layer)
        of_actor = ray.get(trainer.train.remote(model, model, layer=layer))
        of_task = ray.get(ray.remote(train).remote(model, model, layer=layer))
        assert [*of_actor, of_task] == [[1, 5, 0]] * 3
