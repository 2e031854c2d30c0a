"""A `load` that writes to a running model is named, and one that a lock keeps apart is not."""

import threading
from contextlib import ExitStack, contextmanager

import pytest
import torch

from runtime.base.logs import warn_once
from runtime.weights.receive.load_watch import WatchedLoader

WAIT_S = 120


@pytest.fixture(autouse=True)
def forget_warnings():
    warn_once.cache_clear()


class Model(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 2)

    def forward(self, has_begun, may_end):
        has_begun.set()
        may_end.wait()

    def load(self, value):
        self.weight.data.fill_(value)


@contextmanager
def run_pass(model):
    has_begun, may_end = threading.Event(), threading.Event()
    thread = threading.Thread(target=model, args=(has_begun, may_end))
    thread.start()
    has_begun.wait()
    try:
        yield
    finally:
        may_end.set()
        thread.join()


@pytest.mark.parametrize("batches", [1, 3])
@pytest.mark.parametrize("is_written", [False, True])
def test_a_running_model_is_named_once_if_it_is_written(caplog, batches, is_written):
    model = Model()
    load = WatchedLoader("policy", model.load if is_written else Model().load)
    with run_pass(model):
        for value in range(batches):
            load(value)
    assert caplog.text.count("load=model.load_weights") == is_written


def test_a_pass_that_begins_and_ends_within_the_only_batch_is_named(caplog, monkeypatch):
    def wait_for_whole_poll():
        for _ in range(2):
            has_polled.clear()
            assert has_polled.wait(WAIT_S)

    def load(value):
        with run_pass(model):
            wait_for_whole_poll()
            model.load(value)
            wait_for_whole_poll()

    def compare_and_tell(*arguments):
        compare(*arguments)
        has_polled.set()

    model, has_polled = Model(), threading.Event()
    compare = WatchedLoader._compare_passes
    monkeypatch.setattr(WatchedLoader, "_compare_passes", compare_and_tell)
    WatchedLoader("policy", load)(1)
    assert "mixes two versions" in caplog.text


@pytest.mark.parametrize("batches", [1, 2])
def test_a_lock_around_each_batch_keeps_only_a_single_one_whole(caplog, batches):
    def load_between_passes(value):
        passes.close()
        model.load(value)
        passes.enter_context(run_pass(model))

    model = Model()
    load = WatchedLoader("policy", load_between_passes)
    with ExitStack() as passes:
        passes.enter_context(run_pass(model))
        for value in range(batches):
            load(value)
    assert len(caplog.messages) == batches - 1


def test_a_pass_may_wait_at_a_lock_of_its_module(caplog):
    class Locked(Model):
        def forward(self):
            self.has_begun.release()
            with self.lock:
                pass

    model = Locked()
    model.lock, model.has_begun = threading.Lock(), threading.Lock()
    thread = threading.Thread(target=model)
    model.has_begun.acquire()
    with model.lock:
        thread.start()
        model.has_begun.acquire()
        WatchedLoader("policy", model.load)(1)
    thread.join()
    assert not caplog.messages
