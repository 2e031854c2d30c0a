"""A warm call runs no more bytecodes than it did, so that no feature slows all calls unnoticed.

Two endpoints with a peer loop each talk over a unix socket, and all their threads are traced. If a
test fails, move the new work to the calls that need it. If all calls do, or if they have become
cheaper, write the new count into `BYTECODES`.
"""

from __future__ import annotations

import asyncio
import statistics
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import CodeType
from typing import Any

import pytest

from runtime.base.concurrency import futures
from runtime.calls.actor import RoleActor
from runtime.calls.endpoint import Endpoint
from runtime.calls.future import Future
from runtime.calls.loops import user_loop
from runtime.calls.loops.prompt_loop import PromptLoop
from runtime.transport.host import HostTransport
from tests.unit.calls.support import Directory

BYTECODES = {
    (3, 12): {"blocking": 3473, "async": 4506},
    (3, 13): {"blocking": 3542, "async": 4615},
    (3, 14): {"blocking": 3764, "async": 4919},
    (3, 15): {"blocking": 3810, "async": 4986},
}
"""What one call runs in the package and in Python's library, in caller and callee together."""

MARGIN = 0.03
CALL_COUNT = 15


class Tracer:
    """Counts the bytecodes that run outside of this file, by function."""

    def __init__(self) -> None:
        self.counts: dict[CodeType, int] = {}

    def count(self, code: CodeType, _offset: int = 0) -> None:
        if code.co_filename != __file__:
            self.counts[code] = self.counts.get(code, 0) + 1

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Count on all threads."""
        monitoring = sys.monitoring
        tool = monitoring.PROFILER_ID
        monitoring.use_tool_id(tool, __name__)
        monitoring.register_callback(tool, monitoring.events.INSTRUCTION, self.count)
        monitoring.set_events(tool, monitoring.events.INSTRUCTION)
        try:
            yield
        finally:
            monitoring.set_events(tool, 0)
            monitoring.free_tool_id(tool)


class Server:
    """Answers only once the caller waits, so that every call takes the same way."""

    def __init__(self) -> None:
        self.future: Future[Any] | None = None

    def echo(self, value: bytes) -> bytes:
        while self.future is None or not (self.future._wake_functions or self.future._callbacks):
            time.sleep(0.0002)
        self.future = None
        return value

    async def echo_async(self, value: bytes) -> bytes:
        return self.echo(value)


@contextmanager
def run_endpoint(folder: Path, role: str, directory: Directory) -> Iterator[Endpoint]:
    """Run an endpoint as a worker does, on a loop with a thread of its own."""
    loop = PromptLoop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    transport = HostTransport(f"{role}-0.1", f"ipc://{folder}/{role}")
    endpoint = Endpoint(transport, directory=directory, role=role, rank=0)
    endpoint.has_user_loop = True
    try:
        futures.run(endpoint.start(), loop)
        directory.started(endpoint)
        yield endpoint
    finally:
        futures.run(endpoint.close(), loop)
        futures.run(loop.shutdown_default_executor(), loop)
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def count_bytecodes(kind: str, folder: Path, loop: user_loop.UserLoop) -> list[Counter[CodeType]]:
    """Make calls of `kind`, and return the counts of each."""
    directory = Directory({"client": 1, "server": 1})
    tracer = Tracer()
    server = Server()
    counts_of_calls: list[dict[CodeType, int]] = []

    def take_counts() -> None:
        time.sleep(0.002)  # The other threads go back to sleep, and calls are no burst.
        counts = tracer.counts
        tracer.counts = {}
        counts_of_calls.append(counts)

    def call_blocking() -> None:
        for _ in range(CALL_COUNT):
            future = actor.call("echo", b"x" * 64)
            server.future = future
            future.result()
            take_counts()

    async def call_async() -> None:
        for _ in range(CALL_COUNT):
            future = actor.call("echo_async", b"x" * 64)
            server.future = future
            await future
            take_counts()

    with ExitStack() as stack:
        caller = stack.enter_context(run_endpoint(folder, "client", directory))
        callee = stack.enter_context(run_endpoint(folder, "server", directory))
        callee.export("echo", server.echo)
        callee.export("echo_async", server.echo_async)
        actor = RoleActor(directory.roles()["server"][0], caller)
        actor.ping().result()
        futures.run(asyncio.sleep(0), loop)  # Python 3.12 may crash if a thread starts later.
        stack.enter_context(tracer.watch())
        if kind == "blocking":
            call_blocking()
        else:
            asyncio.run(call_async(), debug=False)
    return [Counter(counts) for counts in counts_of_calls]


@pytest.fixture
def loop(monkeypatch: pytest.MonkeyPatch) -> Iterator[user_loop.UserLoop]:
    """A user loop that ends with the test."""
    monkeypatch.setattr(asyncio.coroutines, "_is_debug_mode", lambda: False)
    own_loop = user_loop.UserLoop()
    monkeypatch.setattr(user_loop, "get", lambda: own_loop)
    yield own_loop
    own_loop.shut_down()


@pytest.mark.parametrize("kind", ["blocking", "async"])
def test_a_warm_call_keeps_its_budget(kind: str, directory: Path, loop: user_loop.UserLoop) -> None:
    counts_of_calls = count_bytecodes(kind, directory, loop)

    # The median leaves out the first call, and those that a timer or the collector has met.
    total = statistics.median_low(counts.total() for counts in counts_of_calls)
    typical = next(counts for counts in counts_of_calls if counts.total() == total)
    listing = "\n".join(f"{count:5} {code.co_qualname}" for code, count in typical.most_common())
    # A Python that is newer than the table is held to its last row.
    budget = BYTECODES[min(sys.version_info[:2], max(BYTECODES))][kind]
    assert total <= budget * (1 + MARGIN), f"{total} bytecodes:\n{listing}"
