"""A prompt loop runs the same callbacks as any other, in the same order."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from runtime.calls.loops.prompt_loop import PromptLoop

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    with closing(PromptLoop()) as made:
        made.set_debug(False)
        assert next(made._may_be_prompt)
        yield made


@pytest.fixture
def pair() -> Iterator[Pair]:
    near, far = socket.socketpair()
    with near, far:
        yield near, far


def test_callbacks_that_are_ready_come_before_a_reader(
    loop: asyncio.AbstractEventLoop, pair: Pair
) -> None:
    near, far = pair
    seen = []
    far.send(b"x")
    loop.add_reader(near, lambda: seen.append(near.recv(1)))
    loop.call_soon(seen.append, b"ready")
    loop.call_soon(loop.stop)
    loop.run_forever()
    assert seen == [b"ready", b"x"]


def test_each_of_several_events_is_handled(loop: asyncio.AbstractEventLoop, pair: Pair) -> None:
    seen = []

    def read(end: socket.socket) -> None:
        seen.append(end.recv(1))
        loop.stop()

    for end in pair:
        end.send(b"x")
        loop.add_reader(end, read, end)
    loop.run_forever()
    assert seen == [b"x", b"x"]


def test_a_descriptor_that_is_also_writable_gets_both_callbacks(
    loop: asyncio.AbstractEventLoop, pair: Pair
) -> None:
    near, far = pair
    seen = []
    far.send(b"x")
    loop.add_reader(near, lambda: seen.append(near.recv(1)))
    loop.add_writer(near, loop.stop)
    loop.run_forever()
    assert seen == [b"x"]


def test_a_reader_that_fails_is_reported_and_the_loop_goes_on(
    loop: asyncio.AbstractEventLoop, pair: Pair
) -> None:
    near, far = pair
    errors = []

    def read() -> None:
        loop.call_later(0.001, loop.stop)
        raise ValueError(near.recv(1))

    loop.set_exception_handler(lambda _, context: errors.append(context["exception"].args))
    loop.add_reader(near, read)
    sender = threading.Timer(0.001, far.send, [b"x"])
    sender.start()
    loop.run_forever()
    sender.join()
    assert errors == [(b"x",)]


def test_a_reader_that_is_always_ready_lets_a_timer_run(
    loop: asyncio.AbstractEventLoop, pair: Pair
) -> None:
    near, far = pair
    reads = []
    far.send(b"never read")
    loop.add_reader(near, reads.append, None)
    loop.call_later(0.01, loop.stop)
    loop.call_later(float("inf"), reads.clear)
    loop.run_forever()
    assert reads


def test_cancelled_timers_do_not_pile_up_behind_a_distant_one(
    loop: asyncio.AbstractEventLoop, pair: Pair
) -> None:
    near, far = pair
    timer_counts = []

    def set_and_cancel_timer() -> None:
        loop.call_later(2000, print).cancel()
        timer_counts.append(len(loop._scheduled))
        if len(timer_counts) == 1000:
            loop.stop()

    far.send(b"never read")
    loop.call_later(1000, print)
    loop.add_reader(near, set_and_cancel_timer)
    loop.run_forever()
    assert max(timer_counts) < 300


def test_debug_mode_times_a_reader(
    loop: asyncio.AbstractEventLoop, pair: Pair, caplog: pytest.LogCaptureFixture
) -> None:
    near, far = pair
    far.send(b"x")
    loop.set_debug(True)
    loop.slow_callback_duration = 0
    loop.add_reader(near, loop.stop)
    loop.run_forever()
    assert "Executing <Handle BaseEventLoop.stop()" in caplog.text


def test_a_library_that_replaces_the_turn_gets_every_turn(
    loop: asyncio.AbstractEventLoop, pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    near, far = pair
    seen = []

    def take_turn(self: asyncio.AbstractEventLoop) -> None:
        seen.append("turn")
        asyncio.BaseEventLoop._run_once(self)

    monkeypatch.setattr(asyncio.SelectorEventLoop, "_run_once", take_turn)  # as nest_asyncio does
    far.send(b"x")
    loop.add_reader(near, loop.stop)
    loop.run_forever()
    assert seen == ["turn"]
