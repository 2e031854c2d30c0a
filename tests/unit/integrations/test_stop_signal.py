"""`StopSignalListener` in a process that is no worker."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.integrations.stop_signal import StopSignalListener


@pytest.fixture
def own_handler_calls():
    calls = []
    before = signal.signal(signal.SIGTERM, lambda number, _: calls.append(number))
    yield calls
    signal.signal(signal.SIGTERM, before)


def test_the_programs_own_handler_is_called_and_put_back(own_handler_calls):
    own_handler = signal.getsignal(signal.SIGTERM)
    stop_signal = StopSignalListener()
    stop_signal.watch()
    stop_signal.watch()  # As after a training that has raised.
    assert not stop_signal.has_arrived

    signal.raise_signal(signal.SIGTERM)
    assert stop_signal.has_arrived
    assert own_handler_calls == [signal.SIGTERM]

    stop_signal.unwatch()
    assert signal.getsignal(signal.SIGTERM) is own_handler


def test_a_handler_that_was_set_meanwhile_stays(own_handler_calls):
    stop_signal = StopSignalListener()
    stop_signal.watch()
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    stop_signal.unwatch()
    assert signal.getsignal(signal.SIGTERM) is signal.SIG_IGN


def test_a_training_on_another_thread_leaves_the_signal_alone(own_handler_calls):
    own_handler = signal.getsignal(signal.SIGTERM)
    with ThreadPoolExecutor(1) as executor:
        executor.submit(StopSignalListener().watch).result()
    assert signal.getsignal(signal.SIGTERM) is own_handler
