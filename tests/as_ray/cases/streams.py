"""Generators as methods and tasks."""

import asyncio
import functools
import os

import pytest
import ray
from kit import count_attempt, stays_pending
from ray.exceptions import ActorDiedError, TaskCancelledError


@ray.remote
class Source:
    def count(self, n, fail=False):
        for number in range(n):  # noqa: UP028 - Ray sends values in, which a range does not take
            yield number
        if fail:
            raise LookupError("ran dry")

    def two_steps(self, go):
        yield "early"
        go.wait()
        yield "late"

    def record(self, n):
        self.recorded = 0
        for number in range(n):
            self.recorded += 1
            yield number

    def count_recorded(self):
        return self.recorded

    def echo(self, value):
        return value

    def die_at_first(self, path, go):
        yield "early"
        go.wait()
        if count_attempt(path) == 1:
            os._exit(1)
        yield "late"


@ray.remote
class AsyncSource:
    async def count(self, n):
        for number in range(n):
            await asyncio.sleep(0)
            yield number

    async def echo(self, value):
        return value

    async def endless(self, closed):
        try:
            yield "first"
            await asyncio.Event().wait()
        finally:
            closed.open()


@pytest.fixture(scope="module")
def source(session):
    return Source.remote()


@pytest.fixture(scope="module")
def async_source(session):
    return AsyncSource.remote()


def test_a_generator_method_gives_a_reference_for_each_item(source):
    for method in (source.count, source.count.options(num_returns="streaming")):
        stream = method.remote(4)
        assert isinstance(stream, ray.ObjectRefGenerator)
        refs = list(stream)
        assert all(isinstance(ref, ray.ObjectRef) for ref in refs)
        assert ray.get(refs) == [0, 1, 2, 3]


def test_items_arrive_before_the_generator_has_ended(source, gate):
    go = gate("go")
    stream = source.two_steps.remote(go)
    assert ray.get(next(stream)) == "early"
    assert not stream.next_ready()
    go.open()
    ray.wait([stream])
    assert stream.next_ready()
    assert ray.get(next(stream)) == "late"
    with pytest.raises(StopIteration):
        next(stream)
    assert not stream.next_ready()


def test_a_stream_cannot_be_passed_on(source):
    with pytest.raises(TypeError, match="ObjectRefGenerator"):
        source.echo.remote(source.count.remote(1))


def test_an_error_is_the_last_reference_of_the_stream(source):
    *good, bad = source.count.remote(2, fail=True)
    assert ray.get(good) == [0, 1]
    with pytest.raises(LookupError, match="ran dry"):
        ray.get(bad)


def test_an_async_generator_is_read_with_async_for(async_source):
    async def main():
        stream = async_source.count.options(num_returns="streaming").remote(5)
        return [await ref async for ref in stream]

    assert asyncio.run(main()) == [0, 1, 2, 3, 4]


def test_cancelling_a_stream_ends_its_async_generator(async_source, gate):
    closed = gate("closed")
    stream = async_source.endless.remote(closed)
    assert ray.get(next(stream)) == "first"
    ray.cancel(stream)
    closed.wait()
    with pytest.raises(TaskCancelledError):
        ray.get(next(stream))


def test_an_unread_stream_runs_to_its_end_before_the_next_call(source):
    stream = source.record.remote(200)
    assert ray.get(source.count_recorded.remote()) == 200
    ray.get(stream.completed())
    assert ray.get(list(stream)) == list(range(200))
    assert stream.is_finished()


def test_a_stream_is_ready_when_its_next_item_is(source, gate):
    go = gate("go")
    stream = source.two_steps.remote(ray.put(go))
    assert ray.wait([stream]) == ([stream], [])
    early = next(stream)
    assert stays_pending(stream, 0.2)
    go.open()
    assert ray.get(source.echo.remote(early)) == "early"
    assert ray.get(list(stream)) == ["late"]


def test_items_arrive_while_a_later_call_waits_for_the_end_of_the_stream(source):
    stream = source.count.remote(100)
    after = source.echo.remote(stream.completed())
    assert ray.get(list(stream)) == list(range(100))
    assert ray.get(after) is None


def test_a_task_can_be_a_generator():
    @ray.remote
    def make_references(n):
        for number in range(n):
            yield [ray.put(number)]
        raise LookupError("ran dry")

    *good, bad = make_references.remote(3)
    assert [ray.get(inner) for [inner] in ray.get(good)] == [0, 1, 2]
    with pytest.raises(LookupError, match="ran dry"):
        ray.get(bad)


def test_num_returns_splits_the_result_of_a_method(source, async_source):
    for actor in (source, async_source):
        assert ray.get(actor.echo.options(num_returns=2).remote(("a", "b"))) == ["a", "b"]
    assert ray.get(source.count.options(num_returns=3).remote(3)) == [0, 1, 2]
    _, second = source.echo.options(num_returns=2).remote((1, 2, 3))
    with pytest.raises(ValueError, match="num_returns"):
        ray.get(second)


def test_what_a_generator_with_num_returns_has_yielded_outlasts_its_failure(source):
    good, *bad = source.count.options(num_returns=3).remote(1, fail=True)
    assert ray.get(good) == 0
    for ref in bad:
        with pytest.raises(LookupError, match="ran dry"):
            ray.get(ref)


def test_dynamic_gives_the_references_of_all_items_as_one_value(source):
    count = source.count.options(num_returns="dynamic")
    assert isinstance(ray.get(count.remote(0)), ray.DynamicObjectRefGenerator)
    passed_on = ray.get(source.echo.remote(count.remote(2)))
    assert ray.get(list(passed_on)) == [0, 1]
    good, bad = ray.get(count.remote(1, fail=True))
    assert ray.get(good) == 0
    with pytest.raises(LookupError, match="ran dry"):
        ray.get(bad)


def test_a_stream_goes_on_after_a_restart_and_fails_without_one(gate, tmp_path):
    go = gate("go")
    restarting = Source.options(max_restarts=1, max_task_retries=-1).remote()
    repeated = restarting.die_at_first.remote(tmp_path / "repeated", go)
    lost = Source.options(max_task_retries=-1).remote().die_at_first.remote(tmp_path / "lost", go)
    assert ray.get([next(repeated), next(lost)]) == ["early", "early"]
    go.open()
    assert ray.get(list(repeated)) == ["late"]
    with pytest.raises(ActorDiedError):
        ray.get(next(lost))


def test_a_generator_under_a_decorator_is_a_stream():
    def traced(function):
        @functools.wraps(function)
        def wrapper(*args):
            return function(*args)

        return wrapper

    @ray.remote
    class Plain:
        @traced
        def count(self, n):
            for number in range(n):  # noqa: UP028 - Ray sends values in
                yield number

    @ray.remote
    class Async:
        async def idle(self):
            pass

        @traced
        async def count(self, n):
            for number in range(n):
                yield number

    for actor in (Plain.remote(), Async.remote()):
        assert [ray.get(item) for item in actor.count.remote(3)] == [0, 1, 2]
