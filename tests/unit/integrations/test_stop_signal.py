"""What `StopSignalListener` does to the handling of SIGTERM."""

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


def test_a_listener_that_does_not_watch_leaves_sigterm_fatal_in_a_worker(monkeypatch):
    class Worker:
        read_count = 0

        @property
        def should_stop(self):
            self.read_count += 1
            return True

    worker = Worker()
    monkeypatch.setattr("runtime.integrations.stop_signal.find_worker", lambda: worker)
    stop_signal = StopSignalListener()
    # After one read, SIGTERM would no longer end a trial of a hyperparameter search.
    assert not stop_signal.has_arrived
    assert worker.read_count == 0

    stop_signal.watch()
    assert stop_signal.has_arrived
    stop_signal.unwatch()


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
