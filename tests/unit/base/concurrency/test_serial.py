"""The thread that works in order and is gone when there is nothing to do."""

from __future__ import annotations

import threading
import time

import psutil
import pytest

from runtime.base import limits
from runtime.base.concurrency.serial import SerialExecutor, fit_threads, map_on_threads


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


def test_only_so_many_calls_overtake_a_slow_one_and_the_results_keep_their_order() -> None:
    overtaken, begun = threading.Event(), []

    def work(number: int) -> int:
        begun.append(number)
        if number == 6:
            overtaken.set()
        if number == 0:
            assert overtaken.wait(30)
            assert max(begun) == 6
        return number

    assert list(map_on_threads(work, range(20), threads=2, overtaking=5)) == list(range(20))


def test_no_call_begins_after_one_has_failed() -> None:
    begun = []

    def work(number: int) -> None:
        begun.append(number)
        if number == 3:
            raise ValueError("broken")

    with pytest.raises(ValueError, match="broken"):
        list(map_on_threads(work, range(100), threads=1, overtaking=100))
    assert begun == [0, 1, 2, 3]


def test_ctrl_c_does_not_wait_for_calls_that_may_be_abandoned():
    released = threading.Event()
    threads = []

    def wait(_):
        threads.append(threading.current_thread())
        released.wait()

    def interrupt_after_one():
        yield 1
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        list(map_on_threads(wait, interrupt_after_one(), threads=2, may_abandon=True))
    released.set()
    assert list(map_on_threads(wait, [2], threads=1, may_abandon=True)) == [None]
    assert all(thread.daemon for thread in threads)


@pytest.mark.parametrize("allowed", [0, 1, 3])
def test_calls_go_on_when_no_more_threads_can_be_started(monkeypatch, allowed):
    permits = threading.Semaphore(allowed)

    def start_thread(thread):
        if not permits.acquire(blocking=False):
            raise limits.ThreadLimitError
        thread.start()

    monkeypatch.setattr(limits, "start_thread", start_thread)
    assert list(map_on_threads(abs, range(50), threads=8)) == list(range(50))


@pytest.mark.parametrize(("spare_mib", "threads"), [(0, 1), (1200, 7), (100_000, 32)])
def test_threads_leave_address_space_for_their_buffers(monkeypatch, spare_mib, threads):
    limit = psutil.Process().memory_info().vms + (spare_mib << 20)
    monkeypatch.setattr("resource.getrlimit", lambda _: (limit, limit))
    assert fit_threads(32) == threads
