"""Waits end when they are woken, and never lose their timeout."""

import math
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from queue import Empty

import pytest

from runtime.base.concurrency.futures import SafeFuture, wait_for_all
from runtime.base.concurrency.wakeup import SafeQueue, Wakeup

TIMEOUT_S = 0.02
PATIENCE_S = 30.0


@pytest.fixture
def held_up_past_timeout():
    """Interrupt the test's wait with a signal whose handler outlasts the timeout."""
    earlier_handler = signal.signal(signal.SIGUSR1, lambda *_: time.sleep(2 * TIMEOUT_S))
    arguments = (threading.get_ident(), signal.SIGUSR1)
    sender = threading.Timer(TIMEOUT_S / 2, signal.pthread_kill, arguments)
    sender.start()
    yield
    sender.join()
    signal.signal(signal.SIGUSR1, earlier_handler)


def test_a_get_that_is_held_up_keeps_its_timeout(held_up_past_timeout):
    with pytest.raises(Empty):
        SafeQueue().get(timeout=TIMEOUT_S)


def test_a_future_that_is_held_up_keeps_its_timeout(held_up_past_timeout):
    with pytest.raises(TimeoutError):
        SafeFuture().result(TIMEOUT_S)


def test_a_wait_for_futures_that_is_held_up_keeps_its_timeout(held_up_past_timeout):
    assert not wait_for_all([SafeFuture()], TIMEOUT_S)


@pytest.mark.parametrize("timeout", [None, math.inf, 0, -1])
def test_a_flag_that_was_set_twice_ends_one_wait(timeout):
    wakeup = Wakeup()
    wakeup.set()
    wakeup.set()
    assert wakeup.wait(timeout)
    assert not wakeup.wait(-1)


def test_each_waiting_thread_gets_an_item_of_a_burst():
    queue = SafeQueue()
    with ThreadPoolExecutor(8) as executor:
        gets = [executor.submit(queue.get, PATIENCE_S) for _ in range(8)]
        for item in range(8):
            queue.put(item)
    assert sorted(get.result() for get in gets) == list(range(8))
    assert queue.empty()
