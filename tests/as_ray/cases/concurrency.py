"""`async` actors, threaded actors, and references in `asyncio`."""

import asyncio
import concurrent.futures
import functools
import threading

import pytest
import ray
from kit import PATIENCE_S, stays_pending


@ray.remote
class Plain:
    def echo(self, value):
        return value

    def after(self, gate, value):
        gate.wait()
        return value


@ray.remote
class Async:
    def __init__(self):
        self.lock = asyncio.Lock()
        self.all_here = asyncio.Event()
        self.here = 0

    async def acquire(self):
        await self.lock.acquire()

    async def release(self):
        self.lock.release()

    async def meet(self, count):
        self.here += 1
        if self.here == count:
            self.all_here.set()
        await self.all_here.wait()
        return self.here

    async def place(self):
        return threading.get_ident(), id(asyncio.get_running_loop())

    def plain_place(self):
        return threading.get_ident(), id(asyncio.get_running_loop())

    async def ask(self, other):
        return ray.get(other.echo.remote("blocking")), await other.echo.remote("awaited")

    async def stay(self, inside, go):
        inside.open()
        await go.wait_async()


@pytest.fixture(scope="module")
def plain(session):
    return Plain.remote()


@pytest.fixture(scope="module")
def shared(session):
    return Async.remote()


def test_an_async_actor_works_as_a_lock(shared):
    ray.get(shared.acquire.remote())
    second = shared.acquire.remote()
    assert stays_pending(second)
    ray.get([shared.release.remote(), second])


def test_hundreds_of_async_calls_run_side_by_side(shared):
    assert ray.get([shared.meet.remote(300) for _ in range(300)]) == [300] * 300


def test_plain_methods_of_an_async_actor_run_on_its_loop(shared):
    assert ray.get(shared.plain_place.remote()) == ray.get(shared.place.remote())


def test_an_async_method_may_await_a_reference_or_block_on_it(shared, plain):
    assert ray.get(shared.ask.remote(plain)) == ("blocking", "awaited")


def test_max_concurrency_bounds_all_methods_of_an_async_actor_together(gate):
    actor = Async.options(max_concurrency=2).remote()
    go = gate("go")
    inside = [gate("a"), gate("b")]
    staying = [actor.stay.remote(one, go) for one in inside]
    for one in inside:
        one.wait()
    third = actor.place.remote()
    assert stays_pending(third)
    go.open()
    ray.get([*staying, third])


def test_an_async_constructor_is_awaited_and_its_task_goes_on():
    @ray.remote
    class Engine:
        async def __init__(self, start):
            await asyncio.sleep(0)
            self.inbox = asyncio.Queue()
            self.outbox = asyncio.Queue()
            self.task = asyncio.create_task(self.serve(start))

        async def serve(self, start):
            while True:
                self.outbox.put_nowait(start + await self.inbox.get())

        async def ask(self, n):
            self.inbox.put_nowait(n)
            return await self.outbox.get()

    engine = Engine.remote(100)
    assert [ray.get(engine.ask.remote(n)) for n in (1, 2)] == [101, 102]


def test_max_concurrency_gives_plain_methods_threads():
    @ray.remote(max_concurrency=3)
    class Threads:
        def __init__(self):
            self.barrier = threading.Barrier(3)

        def meet(self):
            self.barrier.wait(PATIENCE_S)
            return threading.get_ident()

    actor = Threads.remote()
    assert len(set(ray.get([actor.meet.remote() for _ in range(3)]))) == 3


def test_the_driver_awaits_gathers_and_makes_futures(plain):
    async def main():
        ref = plain.echo.remote(1)
        both = await asyncio.gather(ref, ray.put(2))
        return both, await ref, await plain.echo.remote(3).as_future()

    assert asyncio.run(main()) == ([1, 2], 1, 3)
    future = plain.echo.remote(4).future()
    assert isinstance(future, concurrent.futures.Future)
    assert future.result(PATIENCE_S) == 4


def test_giving_up_an_await_does_not_cancel_the_call(plain, gate):
    go = gate("go")
    ref = plain.after.remote(go, "still there")

    async def main():
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(ref, 0.2)
        go.open()
        return await ref

    assert asyncio.run(main()) == "still there"


def test_the_constructor_of_an_async_actor_runs_on_the_loop_of_its_methods():
    @ray.remote
    class Engine:
        def __init__(self):
            self.place = (threading.get_ident(), asyncio.get_running_loop())

        async def is_where_it_was_made(self):
            return self.place == (threading.get_ident(), asyncio.get_running_loop())

    assert ray.get(Engine.remote().is_where_it_was_made.remote())


def test_max_concurrency_bounds_all_methods_of_a_threaded_actor_together(gate):
    go = gate("go")
    actor = Plain.options(max_concurrency=2).remote()
    inside = [gate("a"), gate("b")]

    def stay(self, own_gate):
        own_gate.open()
        go.wait()

    staying = [actor.__ray_call__.remote(stay, each) for each in inside]
    for each in inside:
        each.wait()
    third = actor.echo.remote(3)
    assert stays_pending(third)
    go.open()
    assert ray.get([*staying, third]) == [None, None, 3]


def test_calls_to_an_async_actor_pass_one_that_waits_for_its_argument(shared, plain, gate):
    go = gate("go")
    waiting = shared.__ray_call__.remote(lambda _, value: value, plain.after.remote(go, "late"))
    ray.get(shared.place.remote())
    go.open()
    assert ray.get(waiting) == "late"


def test_a_plain_method_may_run_a_loop_of_its_own(plain):
    async def main():
        return await ray.put("awaited")

    assert ray.get(plain.__ray_call__.remote(lambda _: asyncio.run(main()))) == "awaited"


def test_an_async_def_under_a_plain_decorator_is_a_plain_method():
    def run_to_the_end(method):
        @functools.wraps(method)
        def wrapper(self):
            return asyncio.run(method(self))

        return wrapper

    @ray.remote
    class Wrapped:
        @run_to_the_end
        async def is_on_main_thread(self):
            return threading.current_thread() is threading.main_thread()

    assert ray.get(Wrapped.remote().is_on_main_thread.remote())
