"""The warning for `signal.alarm` off the main thread."""

import signal
from concurrent.futures import ThreadPoolExecutor
from signal import signal as set_handler

import pytest

from runtime.base.user_program import alarms


@pytest.fixture(autouse=True)
def _watched():
    alarms.warn_off_main_thread()


def fail_on_a_thread(number):
    with ThreadPoolExecutor(1) as thread:
        error = thread.submit(set_handler, number, signal.SIG_IGN).exception()
    assert type(error) is ValueError


def test_the_error_stays_and_is_logged_less_and_less_often(caplog):
    for _ in range(25):
        fail_on_a_thread(signal.SIGALRM)
    assert [record.args[1] for record in caplog.records] == [1, 10]


def test_other_signals_and_the_main_thread_are_left_alone(caplog):
    fail_on_a_thread(signal.SIGTERM)
    before = set_handler(signal.SIGALRM, signal.SIG_IGN)
    assert set_handler(signal.SIGALRM, before) is signal.SIG_IGN
    assert not caplog.records
