"""Futures and waits under signals.

Python runs signal handlers where a function begins and after a call of C code. A profile function
is called at the same places, so the tests try each of them in turn.
"""

import asyncio
import concurrent.futures
import gc
import itertools
import sys
import threading
from concurrent.futures import Future as StandardFuture

import pytest

from runtime.base.concurrency import futures as waiting
from runtime.base.concurrency.loop_thread import LoopThread
from runtime.base.concurrency.wakeup import Wakeup
from runtime.calls.future import Future
from runtime.calls.loops.mailbox import Mailbox

PATIENCE_S = 30


@pytest.fixture
def mailbox():
    """Return the mailbox of a loop that runs beside the main thread."""

    async def make():
        return Mailbox(asyncio.get_running_loop())

    aside = LoopThread(asyncio.Event().wait(), "loop")
    yield aside.submit(make()).result(PATIENCE_S)
    aside.cancel()


def interrupt_at(place, use, handler):
    """Run `use`, and `handler` at its step number `place`. False if it has fewer steps."""
    places = itertools.count()
    reached = []

    def profile(frame, event, argument):
        if event in ("call", "c_return") and next(places) == place:
            reached.append(place)
            handler()

    gc.disable()  # The collector would run the destructors of others.
    try:
        sys.setprofile(profile)
        use()
    except (KeyboardInterrupt, TimeoutError, concurrent.futures.CancelledError):
        pass
    except RuntimeError as error:  # The standard library's own, when it is interrupted.
        if not isinstance(error.__context__, KeyboardInterrupt):
            raise
    finally:
        sys.setprofile(None)
        gc.enable()
    return bool(reached)


def press_ctrl_c():
    raise KeyboardInterrupt


def wait_for_loop(mailbox):
    has_run = threading.Event()
    mailbox.post(has_run.set)
    assert has_run.wait(PATIENCE_S)


USES = {
    "result": lambda future: future.result(0),
    "cancel": Future.cancel,
    "wait_for_all": lambda future: waiting.wait_for_all([future], 0),
    "callback": lambda future: future.add_done_callback(id),
    "standard wait": lambda future: concurrent.futures.wait([future], 0.0001),
}


@pytest.mark.parametrize("raises", [True, False])
@pytest.mark.parametrize("use", USES)
def test_no_signal_stops_the_loop_or_leaves_a_future_pending(mailbox, use, raises):
    def try_place(place):
        withdrawn = []
        future = Future(mailbox, (), str, withdrawn.append)
        derived = future.then(str)

        def use_runtime():
            mailbox.post(future.settle, 1)
            wait_for_loop(mailbox)

        handler = press_ctrl_c if raises else use_runtime
        was_reached = interrupt_at(place, lambda: USES[use](future), handler)
        use_runtime()
        wait_for_loop(mailbox)
        assert derived.done()
        assert derived.cancelled() == future.cancelled() == bool(withdrawn)
        return was_reached

    places = list(itertools.takewhile(try_place, itertools.count()))
    assert len(places) > 3


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_ctrl_c_anywhere_in_run_leaves_no_task_behind(mailbox):
    running = set()

    async def work():
        running.add(asyncio.current_task())
        try:
            await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            running.clear()
            raise
        running.clear()

    for place in itertools.count():
        was_reached = interrupt_at(place, lambda: waiting.run(work(), mailbox.loop), press_ctrl_c)
        waiting.run(asyncio.sleep(0), mailbox.loop)
        assert not running
        if not was_reached:
            break
    assert place > 3


def test_ctrl_c_in_a_callback_on_the_main_thread_is_raised(mailbox):
    future = Future(mailbox, (), str, id)
    future.settle(1)
    with pytest.raises(KeyboardInterrupt):
        future.add_done_callback(lambda _: press_ctrl_c())
    with pytest.raises(KeyboardInterrupt):
        future.then(lambda _: press_ctrl_c())


def test_an_answer_after_set_result_is_dropped(mailbox):
    future = Future(mailbox, (), str, id)
    future.set_result("mine")
    assert not future.settle("theirs")
    assert future.result() == "mine"
    with pytest.raises(concurrent.futures.InvalidStateError):
        future.set_result("again")


def test_the_standard_waits_see_futures_that_ended_before_anybody_waited(mailbox):
    succeeded, failed, cancelled, pending = (Future(mailbox, (), str, id) for _ in range(4))
    succeeded.settle(1)
    failed.settle(error=KeyError())
    cancelled.cancel()
    futures = [succeeded, failed, cancelled, pending]
    assert concurrent.futures.wait(futures, 0).not_done == {pending}
    assert set(concurrent.futures.as_completed(futures[:3], 0)) == {succeeded, failed, cancelled}
    assert isinstance(failed.exception(), KeyError)


def test_the_standard_waits_see_results_errors_and_cancels(mailbox):
    futures = [Future(mailbox, (), str, id) for _ in range(300)]
    for future in futures[0::3]:
        mailbox.post(future.settle, 1)
    completed = concurrent.futures.as_completed(futures, PATIENCE_S)
    first = next(completed)
    for future in futures[1::3]:
        mailbox.post(future.settle, None, KeyError())
    assert waiting.cancel_all(futures[2::3])
    assert sorted(map(id, [first, *completed])) == sorted(map(id, futures))
    assert not concurrent.futures.wait(futures, PATIENCE_S).not_done
    assert all(isinstance(future.exception(), KeyError) for future in futures[1::3])


def wait_for_all(futures):
    return concurrent.futures.wait(futures, PATIENCE_S).done


def take_as_completed(futures):
    return list(concurrent.futures.as_completed(futures, PATIENCE_S))


@pytest.mark.parametrize("wait", [wait_for_all, take_as_completed])
def test_the_standard_waits_get_an_answer_that_comes_at_any_step(mailbox, wait, monkeypatch):
    def try_place(place):
        early, late, standard = waiting.SafeFuture(), waiting.SafeFuture(), StandardFuture()
        early.settle()
        standard.set_result(None)
        futures = [early, late, standard]
        done = []

        def answer():
            if not late.done():
                mailbox.post(late.settle)
                wait_for_loop(mailbox)

        def answer_and_sleep(wakeup, timeout=None):
            late.settle()
            return sleep(wakeup, timeout)

        monkeypatch.setattr(Wakeup, "wait", answer_and_sleep)
        was_reached = interrupt_at(place, lambda: done.extend(wait(futures)), answer)
        assert sorted(map(id, done)) == sorted(map(id, futures))
        assert not late._wake_functions
        return was_reached

    sleep = Wakeup.wait
    monkeypatch.delattr("_thread.start_new_thread")
    places = list(itertools.takewhile(try_place, itertools.count()))
    monkeypatch.undo()
    assert len(places) > 30


def test_a_standard_future_ends_a_wait_beside_ours_and_so_does_the_first_error():
    ours, standard = waiting.SafeFuture(), StandardFuture()
    threading.Timer(0.01, standard.set_result, [None]).start()
    assert concurrent.futures.wait([ours, standard], None, "FIRST_COMPLETED").done == {standard}
    threading.Timer(0.01, ours.settle, [None, KeyError()]).start()
    futures = [ours, waiting.SafeFuture()]
    assert concurrent.futures.wait(futures, None, "FIRST_EXCEPTION").done == {ours}


def test_waits_for_any_and_for_all():
    first, second = waiting.SafeFuture(), waiting.SafeFuture()
    assert not waiting.wait_for_any([first, second], 0)
    threading.Thread(target=second.settle).start()
    assert waiting.wait_for_any([first, second], PATIENCE_S)
    assert not waiting.wait_for_all([first, second], 0)
    threading.Thread(target=first.settle).start()
    assert waiting.wait_for_all([first, second], PATIENCE_S)


def test_a_future_either_runs_or_is_cancelled():
    begun, cancelled = waiting.SafeFuture(), waiting.SafeFuture()
    assert begun.set_running_or_notify_cancel()
    assert begun.running()
    assert not begun.cancel()
    assert cancelled.cancel()
    assert not cancelled.set_running_or_notify_cancel()
    with pytest.raises(concurrent.futures.CancelledError):
        cancelled.result()


def test_the_snapshot_that_newer_versions_of_asyncio_read_has_the_outcome():
    pending, answered, failed, cancelled = (waiting.SafeFuture() for _ in range(4))
    error = KeyError()
    answered.set_result(1)
    failed.set_exception(error)
    cancelled.cancel()
    assert pending._get_snapshot() == (False, False, None, None)
    assert answered._get_snapshot() == (True, False, 1, None)
    assert failed._get_snapshot() == (True, False, None, error)
    assert cancelled._get_snapshot() == (True, True, None, None)


def test_a_future_keeps_its_first_result_and_shows_its_state():
    future = waiting.SafeFuture()
    assert repr(future) == "<SafeFuture pending>"
    future.set_result(1)
    with pytest.raises(concurrent.futures.InvalidStateError, match="<SafeFuture done> is done"):
        future.set_result(2)
    assert future.result() == 1
