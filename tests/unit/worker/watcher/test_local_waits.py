"""What the main thread of this very process is seen to wait for."""

import asyncio
import multiprocessing
import queue
import socket
import threading
import time
from collections.abc import Callable

import pytest

from runtime.worker.watcher.local_waits import find_local_wait
from tests.support.watchers import wait_for

# The guard against blocking calls would put a frame of its own into the stack.
pytestmark = pytest.mark.may_block


def check(awaited: str, block: Callable[[], object], release: Callable[[], object]) -> None:
    """Block this thread, until another one has seen that it waits for `awaited`."""
    seen = []

    def watch() -> None:
        try:
            wait_for(find_local_wait, awaited.__eq__)
            seen.append(awaited)
        finally:
            release()

    watcher = threading.Timer(0.05, watch)
    watcher.start()
    block()
    watcher.join()
    assert seen == [awaited]


def test_a_thread_that_computes_waits_for_nothing() -> None:
    assert find_local_wait() == ""


def test_a_wait_at_a_queue_of_threads() -> None:
    items = queue.Queue()
    check("its threads", items.get, lambda: items.put(1))


def test_a_wait_at_a_pipe_of_processes() -> None:
    reader, writer = multiprocessing.Pipe()
    with reader, writer:
        check("another process", reader.recv, lambda: writer.send(1))


def test_a_wait_for_an_answer() -> None:
    client, server = socket.socketpair()
    with client, server, client.makefile() as answer:
        check("a socket", answer.readline, lambda: server.send(b"\n"))


def test_an_idle_event_loop() -> None:
    loop = asyncio.new_event_loop()
    check("sockets or timers", loop.run_forever, lambda: loop.call_soon_threadsafe(loop.stop))
    loop.close()


def test_an_event_loop_that_has_work_is_never_seen_to_wait() -> None:
    seen = []
    has_begun = threading.Event()

    def watch() -> None:
        has_begun.wait()
        for _ in range(50):
            time.sleep(0.001)
            seen.append(find_local_wait())

    async def compute() -> None:
        watcher = threading.Thread(target=watch)
        watcher.start()
        has_begun.set()
        while len(seen) < 50:  # noqa: ASYNC110 - the loop is to stay busy
            await asyncio.sleep(0)
        watcher.join()

    asyncio.run(compute())
    assert set(seen) == {""}
