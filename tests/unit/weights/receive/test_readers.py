"""Test whom new weights wait for, with real tasks and records of calls."""

import asyncio
import contextvars
import math
import pickle
from contextlib import nullcontext, suppress
from types import SimpleNamespace

import pytest

from runtime.base import waits
from runtime.calls.handlers.gate import HandlerGate
from runtime.calls.handlers.incoming import RUNNING, IncomingCall
from runtime.calls.serving.stream_producer import StreamProducer
from runtime.errors import Timeout
from runtime.weights.receive import readers
from runtime.weights.receive.readers import ModelReaders, Reader, list_calling_readers
from runtime.weights.receive.update_waits import UpdateWaiter


def make_handler(name="generate", worker=None, **fields):
    method = SimpleNamespace(name=name, original=SimpleNamespace(__self__=worker))
    return IncomingCall(None, 0, method, 0, None, None, state=RUNNING, **fields)


def update(model, calling):
    """Return whether an update that these readers call would have to wait."""
    model.enter(calling)
    has_to_wait = model.are_reading()
    if not has_to_wait:
        model.warn_of_overtaken_reader()
    model.leave(calling)
    return has_to_wait


def test_a_task_waits_for_the_other_episodes_of_its_handler_but_not_for_its_parents(caplog):
    model = ModelReaders("policy", HandlerGate(list))

    async def take_turn():
        return update(model, list_calling_readers())

    async def play_episode(has_begun, may_end):
        assert not await take_turn()
        assert not await asyncio.create_task(take_turn())
        has_begun.set_result(None)
        await may_end

    async def handle():
        waits.current_handler.set(make_handler(task=asyncio.current_task()))
        assert not await take_turn()
        has_begun, may_end = asyncio.Future(), asyncio.Future()
        episode = asyncio.create_task(play_episode(has_begun, may_end))
        await asyncio.wait([has_begun, episode], return_when=asyncio.FIRST_COMPLETED)
        assert await asyncio.create_task(take_turn())
        may_end.set_result(None)
        await episode
        assert not await asyncio.create_task(take_turn())

    contextvars.copy_context().run(asyncio.run, handle())
    assert not caplog.records


def test_weights_that_overtake_a_long_request_give_one_warning(monkeypatch, caplog):
    monkeypatch.setattr(readers, "_PATIENCE_S", 0)
    model = ModelReaders("policy", HandlerGate(list))
    update(model, [Reader(make_handler(thread=1))])
    assert update(model, [Reader(None)])

    model.wait(UpdateWaiter(None, math.inf, math.inf))
    assert not update(model, [Reader(None)])
    assert not update(model, [Reader(None)])
    [warning] = caplog.messages
    assert "replaced while generate() still runs" in warning


@pytest.mark.parametrize("has_own_lock", [False, True])
async def test_a_long_async_request_is_overtaken_only_at_a_lock(monkeypatch, has_own_lock):
    monkeypatch.setattr(readers, "_PATIENCE_S", 0)
    model = ModelReaders("policy", HandlerGate(list))
    lock = asyncio.Lock()

    async def take_second_turn():
        async with lock if has_own_lock else nullcontext():
            await asyncio.sleep(3600)

    async with lock:
        request = asyncio.create_task(take_second_turn())
        await asyncio.sleep(0)
        update(model, [Reader(make_handler(task=request))])
        with suppress(Timeout):
            model.wait(UpdateWaiter(None, 0.05, math.inf))
        assert model.are_reading() != has_own_lock
        request.cancel()
        await asyncio.wait([request])


@pytest.mark.parametrize(
    ("updating_method", "awaited_events", "is_overtaken"),
    [
        ("pause_and_update", ["may_run", "may_run"], True),
        ("pause_and_update", ["may_run", "tool_has_answered"], False),
        ("generate", ["may_run"], False),
    ],
)
async def test_only_requests_that_another_method_has_paused_are_overtaken(
    monkeypatch, updating_method, awaited_events, is_overtaken
):
    async def generate(event):
        [].clear()  # That is not the event's `clear`.
        await event.wait()

    monkeypatch.setattr(readers, "_PATIENCE_S", 0)
    model = ModelReaders("policy", HandlerGate(list))
    worker = SimpleNamespace(may_run=asyncio.Event(), tool_has_answered=asyncio.Event())
    worker.may_run.set()
    requests = [asyncio.create_task(generate(getattr(worker, name))) for name in awaited_events]
    for request in requests:
        update(model, [Reader(make_handler("generate", worker, task=request))])
    worker.may_run.clear()
    await asyncio.sleep(0)

    model.enter([Reader(make_handler(updating_method, worker, task=asyncio.current_task()))])
    with nullcontext() if is_overtaken else pytest.raises(Timeout, match='pause_mode="keep"'):
        model.wait(UpdateWaiter(None, 60 if is_overtaken else 0.05, math.inf))

    worker.may_run.set()
    assert model.are_reading()
    worker.tool_has_answered.set()
    await asyncio.wait(requests)


async def test_a_request_that_reuses_an_event_for_its_tool_is_awaited(monkeypatch):
    async def ask_tool():
        waits.current_handler.set(make_handler("generate", worker))
        worker.answered.clear()
        await worker.answered.wait()

    monkeypatch.setattr(readers, "_PATIENCE_S", 0)
    model = ModelReaders("policy", HandlerGate(list))
    worker = SimpleNamespace(answered=asyncio.Event())
    worker.answered.set()
    request = asyncio.create_task(ask_tool())
    update(model, [Reader(make_handler("generate", worker, task=request))])
    await asyncio.sleep(0)

    model.enter([Reader(make_handler("evaluate", worker, task=asyncio.current_task()))])
    with pytest.raises(Timeout):
        model.wait(UpdateWaiter(None, 0.05, math.inf))
    worker.answered.set()
    await request


def test_a_watched_event_stays_a_plain_one():
    worker = SimpleNamespace(may_run=asyncio.Event())
    before = pickle.dumps(worker.may_run)
    update(ModelReaders("policy", HandlerGate(list)), [Reader(make_handler("generate", worker))])
    worker.may_run.clear()
    assert type(worker.may_run) is asyncio.Event
    assert pickle.dumps(worker.may_run) == before


def test_weights_that_overtake_a_plain_generator_give_a_warning(caplog):
    model = ModelReaders("policy", HandlerGate(list))
    for is_finished in (True, False):
        assert not caplog.records
        handler = make_handler(stream=StreamProducer(), thread=1)
        handler.stream.generator = (token for token in range(2))
        update(model, [Reader(handler)])
        next(handler.stream.generator)
        if is_finished:
            list(handler.stream.generator)
        handler.thread = 0
        # Further readers make the model forget those that have ended.
        assert not update(model, [Reader(make_handler()) for _ in range(20)])
    [warning] = caplog.messages
    assert "make it an `async def`" in warning
