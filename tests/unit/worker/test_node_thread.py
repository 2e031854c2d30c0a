"""The peer thread: a node for synchronous code. Its own thread and loop, on the memory network."""

from __future__ import annotations

import asyncio
import concurrent.futures.thread
import gc
import sys
import threading
from collections.abc import Callable

import pytest

import runtime
from runtime.calls.loops import peer_loop
from runtime.errors import Closed, ConfigError, MisuseError, Timeout
from runtime.worker.node import Node
from runtime.worker.node_thread import NodeThread
from tests.unit.worker.played_agent import _fail, _process_as_it_was, _WholeJob, peer

__all__ = ["_process_as_it_was", "peer"]  # These are fixtures.

PYTHONS_OWN = gc.get_threshold()  # no node has begun yet


def _never() -> Node:
    raise ConfigError("this one is not to run")


def test_coroutines_run_on_the_peer_thread_and_give_their_result(peer: NodeThread) -> None:
    async def where() -> str:
        return threading.current_thread().name

    assert peer.run(where()) == "runtime-peer"
    with pytest.raises(KeyError, match="of the coroutine"):
        peer.run(_fail())


def test_public_functions_work_from_any_thread(peer: NodeThread) -> None:
    peer.run(peer.node.join())
    runtime.barrier("alone", timeout=5)
    assert [member.state for member in runtime.members()] == ["running"]
    found: list[int] = []
    thread = threading.Thread(target=lambda: found.append(len(runtime.members())))
    thread.start()
    thread.join(5)
    assert found == [1]


def test_waiting_on_the_peer_thread_for_itself_is_refused(peer: NodeThread) -> None:
    async def wrong() -> None:
        peer.run(_fail())

    with pytest.raises(MisuseError, match="use its async form"):
        peer.run(wrong())


def test_a_coroutine_that_takes_too_long_is_cancelled(
    peer: NodeThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    began = threading.Event()
    ended = threading.Event()
    wait_or_cancel = peer_loop.wait_or_cancel

    async def long() -> None:
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            ended.set()

    def wait_once_begun(*arguments):
        assert began.wait(30)
        return wait_or_cancel(*arguments)

    monkeypatch.setattr(peer_loop, "wait_or_cancel", wait_once_begun)
    with pytest.raises(Timeout, match=r"within 0\.05 s"):
        peer.run(long(), timeout=0.05)
    assert ended.wait(30)


def test_a_timeout_of_the_coroutines_own_is_its_own(peer: NodeThread) -> None:
    async def own() -> None:
        raise TimeoutError("of the coroutine")

    with pytest.raises(TimeoutError, match="of the coroutine"):
        peer.run(own(), timeout=5)


def test_starting_again_is_nothing_and_shortens_the_switch_interval(peer: NodeThread) -> None:
    before = threading.active_count()
    peer.start()
    peer.start_in_background()
    assert threading.active_count() == before
    assert sys.getswitchinterval() == pytest.approx(0.0005)


@pytest.mark.parametrize(
    ("before", "after"), [(PYTHONS_OWN, (2100, *PYTHONS_OWN[1:])), ((5_000, 7, 7), (5_000, 7, 7))]
)
def test_the_garbage_collector_looks_less_often_unless_somebody_has_set_it(
    before: tuple[int, int, int], after: tuple[int, int, int]
) -> None:
    gc.set_threshold(*before)
    NodeThread(_never).start_in_background()
    assert gc.get_threshold() == after


def test_what_keeps_the_node_from_starting_is_raised_in_start() -> None:
    def make() -> Node:
        raise ConfigError("no such address")

    peer = NodeThread(make)
    with pytest.raises(ConfigError, match="no such address"):
        peer.start()
    with pytest.raises(Closed):
        peer.run(_fail())
    assert peer.stop()


@pytest.mark.parametrize("error", [SystemExit, KeyboardInterrupt])
def test_a_handler_that_asks_the_interpreter_to_end_does_not_end_the_node(
    peer: NodeThread, error: type[BaseException]
) -> None:
    def handler() -> None:
        raise error

    peer.call_soon(handler)
    assert peer.run(asyncio.sleep(0.01, "still there")) == "still there"
    assert peer.is_running


def test_stopping_ends_the_thread_and_tells_later_callers() -> None:
    peer = NodeThread(_WholeJob)
    peer.start()
    assert peer.stop()
    assert not peer.is_running
    with pytest.raises(Closed):
        peer.run(_fail())
    with pytest.raises(Closed):
        peer.node  # noqa: B018
    with pytest.raises(MisuseError, match="has been closed"):
        runtime.barrier("late")
    assert peer.stop()


def test_stopping_is_bounded_when_a_handler_blocks_the_loop(
    caplog: pytest.LogCaptureFixture,
) -> None:
    peer = NodeThread(_WholeJob)
    peer.start()
    go_on = threading.Event()
    peer.call_soon(go_on.wait, 30)
    assert not peer.stop(timeout=0.1)
    assert "did not end within 0.1 s" in caplog.text
    go_on.set()
    assert peer.stop(timeout=30)


def test_the_loop_can_use_threads_while_the_interpreter_exits(
    peer: NodeThread, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(concurrent.futures.thread, "_shutdown", True)
    names: list[str] = peer.run(_in_threads(lambda: threading.current_thread().name, 3))
    assert len(names) == 3
    assert all(name.startswith("runtime-peer-pool") for name in names)
    with pytest.raises(ZeroDivisionError):
        peer.run(_in_threads(lambda: 1 // 0, 1))


async def _in_threads(work: Callable[[], object], count: int) -> list[object]:
    return list(await asyncio.gather(*(asyncio.to_thread(work) for _ in range(count))))


def test_a_node_that_fails_by_itself_is_told() -> None:
    failed = threading.Event()
    peer = NodeThread(_WholeJob, on_failure=failed.set)
    peer.start()

    async def fail() -> None:
        peer.node.spawn(_fail(), "to fail")

    peer.run(fail())
    assert failed.wait(5)
    peer.stop()
    assert isinstance(peer.error, KeyError)


def test_a_stop_during_the_start_is_heard() -> None:
    started, go_on = threading.Event(), threading.Event()

    def make() -> Node:
        started.set()
        go_on.wait(5)
        return _WholeJob()

    peer = NodeThread(make)
    peer.start_in_background()
    assert started.wait(5)
    assert not peer.stop(timeout=0.01)
    go_on.set()
    assert peer.stop(timeout=5)


def test_what_runs_when_the_node_ends_is_told_that_it_is_closed() -> None:
    peer = NodeThread(_WholeJob)
    peer.start()
    waits = threading.Event()
    raised: list[BaseException] = []

    async def wait_for_ever() -> None:
        waits.set()
        await asyncio.Event().wait()

    def call() -> None:
        try:
            peer.run(wait_for_ever())
        except Closed as error:
            raised.append(error)

    thread = threading.Thread(target=call)
    thread.start()
    assert waits.wait(5)
    assert peer.stop()
    thread.join(5)
    assert len(raised) == 1


def test_callers_that_come_while_the_node_ends_never_hang() -> None:
    for _ in range(20):
        peer = NodeThread(_WholeJob)
        peer.start()
        ended: list[str] = []

        def call(peer: NodeThread = peer, ended: list[str] = ended) -> None:
            try:
                while True:
                    peer.run(asyncio.sleep(0))
            except Closed:
                ended.append("closed")

        callers = [threading.Thread(target=call) for _ in range(3)]
        for caller in callers:
            caller.start()
        assert peer.stop(timeout=5)
        for caller in callers:
            caller.join(5)
        assert ended == ["closed"] * 3
