"""Functions and handlers run on daemon threads."""

from __future__ import annotations

import contextlib
import gc
import sys
import threading
import time
import weakref

import pytest

from runtime.base.concurrency.threads import ThreadRunner, run_on_thread, run_with_timeout


class Work:
    def __init__(self) -> None:
        self.done = threading.Event()

    def run(self) -> None:
        self.done.set()


def test_a_thread_keeps_nothing_of_the_work_that_it_has_done() -> None:
    runner = ThreadRunner("test")
    work, until = Work(), time.monotonic() + 5
    runner.submit(work.run)
    assert work.done.wait(5)
    gone = weakref.ref(work)
    del work
    while gone() is not None and time.monotonic() < until:
        time.sleep(0.001)
    assert gone() is None
    runner.stop()
    while any(thread.is_alive() for thread in runner._threads):
        assert time.monotonic() < until
        time.sleep(0.001)


def test_a_runner_adds_a_thread_for_each_work_that_would_wait_up_to_its_limit() -> None:
    runner = ThreadRunner("test", threads=3)
    all_running = threading.Barrier(4)
    fourth = Work()
    for _ in range(3):
        runner.submit(lambda: all_running.wait(30))
    runner.submit(fourth.run)
    assert len(runner._threads) == 3
    assert not fourth.done.is_set()
    all_running.wait(30)
    assert fourth.done.wait(30)
    runner.finish()
    for thread in runner._threads:
        thread.join()


def test_a_function_runs_on_a_named_daemon_thread() -> None:
    thread = run_on_thread("a name", threading.current_thread).result(30)
    assert (thread.name, thread.daemon) == ("a name", True)


def test_a_function_that_hangs_is_given_up_and_goes_on() -> None:
    released = threading.Event()
    with pytest.raises(TimeoutError):
        run_with_timeout("hangs", 0.01, released.wait)
    future = run_on_thread("hangs", released.wait)
    assert not future.cancel()
    released.set()
    assert future.result(30) is True


def test_even_an_exit_reaches_the_caller() -> None:
    with pytest.raises(SystemExit, match="3"):
        run_with_timeout("exits", 30, sys.exit, 3)


def test_an_error_keeps_no_argument_alive_after_it_is_handled() -> None:
    threads = []

    def fail(work: Work) -> None:
        threads.append(threading.current_thread())
        raise KeyError

    work = Work()
    reference = weakref.ref(work)
    gc.disable()
    try:
        with contextlib.suppress(KeyError):
            run_with_timeout("fails", 30, fail, work)
        del work
        threads[0].join(30)
        assert reference() is None
    finally:
        gc.enable()
