"""The user loop: who runs it when, and what plain code on another thread may do with it."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Iterator

import pytest

from runtime.base.concurrency import futures
from runtime.calls.loops import user_loop
from runtime.calls.loops.user_loop import UserLoop

LIMIT_S = 30


@pytest.fixture
def loop() -> Iterator[UserLoop]:
    made = UserLoop()
    yield made
    made.shut_down()


async def get_thread() -> threading.Thread:
    await asyncio.sleep(0)
    return threading.current_thread()


def test_tasks_of_plain_code_begin_when_it_has_returned(loop):
    order = []

    async def note():
        order.append("task")

    futures.submit(get_thread(), loop).result(LIMIT_S)  # The loop's thread runs already.
    with loop.adopt_thread():
        tasks = [
            asyncio.create_task(note()),
            asyncio.ensure_future(note()),
            asyncio.get_event_loop().create_task(note()),
        ]
        assert asyncio.run(asyncio.sleep(0.02, "own loop")) == "own loop"
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        order.append("plain")
    futures.submit(asyncio.wait(tasks), loop).result(LIMIT_S)
    assert order == ["plain", "task", "task", "task"]


def test_the_error_of_a_kept_task_is_logged_unless_it_is_asked_for(loop, caplog, monkeypatch):
    monkeypatch.setattr(user_loop, "_UNREAD_ERROR_LOG_DELAY_S", 0)

    async def serve(what):
        raise ValueError(what)

    async def ask(task):
        with pytest.raises(ValueError, match="asked"):
            await task

    with loop.adopt_thread():
        asked = asyncio.create_task(serve("asked"))
        unasked = asyncio.create_task(serve("unasked"))
        cancelled = asyncio.create_task(asyncio.Event().wait())
        cancelled.cancel()
        tasks = [asked, unasked, cancelled, asyncio.create_task(ask(asked))]
        loop.run_until_complete(asyncio.wait(tasks))
        loop.run_until_complete(asyncio.sleep(0.01))  # Timers fire in order.

    [record] = caplog.records
    assert "serve has failed" in record.getMessage()
    assert record.exc_info[1] is unasked.exception()


def test_plain_code_that_lasts_is_refused_a_task_that_would_never_begin(loop):
    work = get_thread()
    with loop.adopt_thread(), user_loop.refuse_tasks(), pytest.raises(RuntimeError):
        asyncio.create_task(work).cancel()
    work.close()


def test_run_until_complete_runs_on_the_calling_thread_and_gives_the_loop_back(loop):
    own_thread = futures.submit(get_thread(), loop).result(LIMIT_S)
    assert own_thread is not threading.current_thread()
    with loop.adopt_thread():
        assert loop.run_until_complete(get_thread()) is threading.current_thread()
        assert loop.run_stage(get_thread()) is threading.current_thread()
        loop.close()
    assert futures.submit(get_thread(), loop).result(LIMIT_S) is own_thread


def test_plain_code_gathers_tasks_that_have_finished(loop):
    with loop.adopt_thread():
        tasks = [asyncio.create_task(asyncio.sleep(0, number)) for number in range(200)]
    futures.submit(asyncio.wait(tasks), loop).result(LIMIT_S)
    with loop.adopt_thread():
        gathered = asyncio.gather(*tasks)
        assert loop.run_until_complete(asyncio.wait_for(gathered, LIMIT_S)) == list(range(200))


def test_a_thread_of_the_users_can_run_the_loop_until_it_is_stopped(loop):
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()
    while thread.is_alive():
        loop.call_soon_threadsafe(loop.stop)
        thread.join(0.01)
    assert futures.submit(asyncio.sleep(0, "alive"), loop).result(LIMIT_S) == "alive"


def test_an_interrupted_stage_is_cancelled(loop):
    cleaned_up = []

    async def stage():
        loop.call_soon(sys.exit, 143)
        try:
            await asyncio.Future()
        finally:
            cleaned_up.append(True)

    with loop.adopt_thread(), pytest.raises(SystemExit):
        loop.run_stage(stage())
    assert cleaned_up == [True]


def test_timers_can_be_set_and_cancelled_from_another_thread(loop):
    fired = []
    done = threading.Event()
    loop.call_later(3600, fired.append, "late").cancel()
    loop.call_later(0.01, fired.append, "soon")
    loop.call_later(0.02, done.set)
    assert done.wait(LIMIT_S)
    assert fired == ["soon"]


@pytest.mark.parametrize("kind", ["event", "queue"])
def test_a_wake_up_between_the_look_and_the_wait_is_not_lost(loop, kind):
    event = asyncio.Event()
    queue = asyncio.Queue()
    in_the_gap = threading.Barrier(2, timeout=LIMIT_S)

    def create_future_slowly():
        """Stop where asyncio has seen that it must wait, but has not joined the waiters."""
        del loop.create_future
        in_the_gap.wait()
        in_the_gap.wait()
        return loop.create_future()

    loop.create_future = create_future_slowly
    woken = futures.submit(event.wait() if kind == "event" else queue.get(), loop)
    in_the_gap.wait()
    event.set()
    queue.put_nowait(True)
    in_the_gap.wait()
    assert woken.result(LIMIT_S) is True


def test_plain_code_wakes_many_waiters_even_if_it_clears_the_event_at_once(loop):
    event = asyncio.Event()
    waiters = [futures.submit(event.wait(), loop) for _ in range(300)]
    futures.submit(get_thread(), loop).result(LIMIT_S)
    event.set()
    event.clear()
    assert all(waiter.result(LIMIT_S) for waiter in waiters)


def test_another_thread_waits_in_run_until_complete_while_the_loop_runs_on_its_own(loop):
    async def fail():
        raise KeyError("needle")

    assert loop.run_until_complete(get_thread()).name == user_loop.THREAD_NAME
    with pytest.raises(KeyError, match="needle"):
        loop.run_until_complete(fail())
