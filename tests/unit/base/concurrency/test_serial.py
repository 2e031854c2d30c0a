"""The thread that works in order and is gone when there is nothing to do."""

from __future__ import annotations

import threading
import time

import pytest

from runtime.base.concurrency.serial import SerialExecutor


def test_calls_run_in_the_order_in_which_they_came() -> None:
    executor, done = SerialExecutor("test"), []
    futures = [executor.submit(done.append, n) for n in range(100)]
    for future in futures:
        future.result(5)
    assert done == list(range(100))


def test_a_call_that_raises_does_so_at_its_future_and_the_next_one_runs() -> None:
    executor = SerialExecutor("test")
    first = executor.submit(int, "no number")
    assert executor.submit(int, "7").result(5) == 7
    with pytest.raises(ValueError, match="no number"):
        first.result(5)


def test_a_call_cancelled_before_its_turn_is_never_made() -> None:
    executor, gate, done = SerialExecutor("test"), threading.Event(), []
    executor.submit(gate.wait, 5)
    cancelled = executor.submit(done.append, "cancelled")
    last = executor.submit(done.append, "last")
    assert cancelled.cancel()
    gate.set()
    last.result(5)
    assert done == ["last"]


def test_there_is_a_thread_only_while_there_is_something_to_do() -> None:
    executor = SerialExecutor("an executor of this test")
    for _ in range(3):
        executor.submit(int).result(5)
        until = time.monotonic() + 5
        while any(t.name == "an executor of this test" for t in threading.enumerate()):
            assert time.monotonic() < until


def test_many_threads_may_submit_at_once() -> None:
    executor, done = SerialExecutor("test"), []
    threads = [
        threading.Thread(target=lambda: [executor.submit(done.append, 1) for _ in range(200)])
        for _ in range(8)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    executor.submit(int).result(5)
    assert len(done) == 1600
