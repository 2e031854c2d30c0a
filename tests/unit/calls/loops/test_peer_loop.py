"""Waiting for work on the peer loop: results, the refusal, interruptions and a closed loop."""

from __future__ import annotations

import asyncio
import concurrent.futures
import signal
import threading
from collections.abc import Iterator

import pytest

from runtime.calls.loops import peer_loop
from runtime.errors import Closed, MisuseError

Loop = asyncio.AbstractEventLoop


@pytest.fixture
def loop() -> Iterator[Loop]:
    """Run an event loop on another thread."""
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    yield loop
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


async def get_loop() -> Loop:
    return asyncio.get_running_loop()


async def cancel_self() -> None:
    raise asyncio.CancelledError


async def hang(cancelled: threading.Event) -> None:
    try:
        await asyncio.Event().wait()
    finally:
        cancelled.set()


def test_a_thread_gets_the_result(loop: Loop) -> None:
    assert peer_loop.run_blocking(get_loop(), loop, "f()", "`await g()`") is loop


async def test_any_loop_gets_the_result(loop: Loop) -> None:
    own_loop = asyncio.get_running_loop()
    assert await peer_loop.run_async(get_loop(), loop) is loop
    assert await peer_loop.run_async(get_loop(), own_loop) is own_loop


async def test_blocking_is_refused_on_the_loop_itself_only(loop: Loop) -> None:
    own_loop = asyncio.get_running_loop()
    text = r"^f\(\) would block the runtime's own loop: use `await g\(\)` there$"
    with pytest.raises(MisuseError, match=text):
        peer_loop.run_blocking(get_loop(), own_loop, "f()", "`await g()`")
    with pytest.raises(MisuseError, match=text):
        peer_loop.refuse_blocking(own_loop, "f()", "`await g()`")
    peer_loop.refuse_blocking(loop, "f()", "`await g()`")


def test_ctrl_c_cancels_the_work(loop: Loop) -> None:
    cancelled = threading.Event()
    main_thread = threading.get_ident()

    async def interrupt_and_hang() -> None:
        loop.call_later(0.01, signal.pthread_kill, main_thread, signal.SIGINT)
        await hang(cancelled)

    handler_before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            peer_loop.run_blocking(interrupt_and_hang(), loop, "f()", "`await g()`")
    finally:
        signal.signal(signal.SIGINT, handler_before)
    assert cancelled.wait(10)


async def test_cancelling_the_task_cancels_the_work(loop: Loop) -> None:
    cancelled = threading.Event()
    task = asyncio.create_task(peer_loop.run_async(hang(cancelled), loop))
    await asyncio.sleep(0)
    await peer_loop.run_async(asyncio.sleep(0), loop)  # By now the work has begun.
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert cancelled.wait(10)


async def test_work_that_the_loop_cancels_or_cannot_run_raises_closed(loop: Loop) -> None:
    closed_loop = asyncio.new_event_loop()
    closed_loop.close()
    for target in (loop, closed_loop):
        with pytest.raises(Closed):
            peer_loop.run_blocking(cancel_self(), target, "f()", "`await g()`")
        with pytest.raises(Closed):
            await peer_loop.run_async(cancel_self(), target)


def test_a_wait_that_times_out_cancels_its_future() -> None:
    future = concurrent.futures.Future[int]()
    with pytest.raises(TimeoutError):
        peer_loop.wait_or_cancel(future, 0)
    assert future.cancelled()
