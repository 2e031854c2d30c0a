"""A fault in the watcher does not harm its worker."""

import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from runtime.job import Entry
from runtime.worker.watcher import thread
from runtime.worker.watcher.phases import OpenPhases
from tests.support.watchers import ask
from tests.support.worker_process import worker_spec


def test_only_the_first_failure_is_a_warning(tmp_path, monkeypatch, caplog):
    def fail():
        raise KeyError("a fault in the watcher")

    watcher = thread.Watcher(worker_spec(tmp_path, Entry("script", "train.py")), OpenPhases())
    monkeypatch.setattr(watcher, "_read_counters", fail)
    with caplog.at_level(logging.DEBUG, thread.logger.name):
        watcher._write_pulse()
        watcher._write_pulse()

    assert [record.levelname for record in caplog.records] == ["WARNING", "DEBUG"]
    assert "could not count its progress; the worker goes on" in caplog.text
    assert "a fault in the watcher" in caplog.text


@pytest.fixture
def watcher(tmp_path):
    watcher = thread.Watcher(worker_spec(tmp_path, Entry("script", "train.py")), OpenPhases())
    watcher.start()
    yield watcher
    watcher.stop()


def test_one_thread_answers_all_questions_and_ends_with_the_watcher(watcher, monkeypatch):
    monkeypatch.setattr(watcher, "_build_answer", lambda _: b"%d" % threading.get_native_id())
    thread_ids = set()
    for _ in range(3):
        thread_ids.add(ask(watcher._spec, b"a"))
        while watcher._answering_thread is None or watcher._answering_thread.is_busy:
            time.sleep(0.001)
    assert len(thread_ids) == 1

    watcher.stop()
    watcher._answering_thread.join(30)
    assert not watcher._answering_thread.is_alive


def test_an_answer_that_hangs_holds_up_no_other(watcher, monkeypatch):
    hangs = threading.Event()
    released = threading.Event()

    def build_answer(question):
        if question == b"a":
            hangs.set()
            released.wait()
        return question

    monkeypatch.setattr(watcher, "_build_answer", build_answer)
    with ThreadPoolExecutor() as pool:
        first_answer = pool.submit(ask, watcher._spec, b"a")
        try:
            assert hangs.wait(30)
            assert ask(watcher._spec, b"s") == b"s"
        finally:
            released.set()
        assert first_answer.result() == b"a"
