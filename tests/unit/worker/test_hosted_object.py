"""The handlers that call the methods of the user's object."""

from contextlib import aclosing

from runtime.worker.hosted_object import HostedObject


class Counter:
    is_closed = False

    def count(self, end):
        try:
            yield from range(end)
        finally:
            self.is_closed = True


async def test_a_sync_generator_is_read_on_the_loop():
    count = HostedObject(Counter()).make_loop_handler("count")
    assert [number async for number in count(end=3)] == [0, 1, 2]


async def test_a_sync_generator_is_closed_with_its_stream():
    counter = Counter()
    count = HostedObject(counter).make_loop_handler("count")
    async with aclosing(count(3)) as numbers:
        assert await anext(numbers) == 0
        assert not counter.is_closed
    assert counter.is_closed
