"""A loop with the prompt selector runs the same callbacks as any other, in the same order."""

from __future__ import annotations

import asyncio
import socket
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest

from runtime.calls.selector import PromptSelector, create_selector

Pair = tuple[socket.socket, socket.socket]


@pytest.fixture
def loop() -> Iterator[asyncio.AbstractEventLoop]:
    selector = create_selector()
    assert type(selector) is PromptSelector
    with closing(asyncio.SelectorEventLoop(selector)) as made:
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
