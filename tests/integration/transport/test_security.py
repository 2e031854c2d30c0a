"""Strangers at the door of a running process: who is let in, what the others are told, and what it
costs.

`RUNTIME_FUZZ_FRAMES=1000000` has the test of changed frames send that many (three minutes); CI
sends fewer.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import random
import socket
import stat
import subprocess
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import zmq
from zmq.utils import z85
from zmq.utils.monitor import recv_monitor_message

from runtime.transport.base import Record
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_socket import RouterSocket
from runtime.transport.zmq_transport import Authenticator, ZmqTransport, generate_keys
from runtime.wire import frames
from tests.support import strangers
from tests.support.secret_keys import KEYS, leaks
from tests.support.strangers import GREETING, HANDSHAKE_S, HOST, Health, Visited
from tests.support.transport_contract import Inbox
from tests.support.transport_counts import read_counts

PATIENCE_S = 20.0
"""The limit of what must not time out. It is below libzmq's own 30 s for a handshake."""
SETTINGS = SocketSettings(connect_s=PATIENCE_S, security=KEYS)


@pytest.fixture
def handshake_s() -> float:
    """Provide the limit of a handshake. Only tests that wait for it to pass shorten it."""
    return PATIENCE_S


@pytest.fixture
def visited(directory: Path, handshake_s: float) -> Iterator[Visited]:
    made = Visited(directory, KEYS, handshake_s)
    yield made
    made.close()


class Friend:
    """A process of the same job."""

    def __init__(self, directory: Path, visited: Visited) -> None:
        self._transport = ZmqTransport("f.1", f"ipc://{directory}/f", SETTINGS)
        self._address = str(visited.tcp)
        self._inbox = Inbox()

    async def ask(self, header: bytes = b"how are you") -> bytes:
        count = len(self._inbox.records)
        self._transport.connect(HOST, self._address).send(Record(header))
        await self._inbox.until_count(count + 1)
        assert self._inbox.lost == []
        return self._inbox.headers[-1]

    async def health(self) -> Health:
        return Health(*json.loads(await self.ask()))

    async def rejected(self, reason: str, count: int) -> Health:
        """Once so many have been counted."""
        async with asyncio.timeout(10):
            while (health := await self.health()).rejected.get(reason, 0) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        return health


@pytest.fixture
async def friend(directory: Path, visited: Visited) -> AsyncIterator[Friend]:
    made = Friend(directory, visited)
    await made._transport.start(made._inbox)
    yield made
    await made._transport.close(0.2)


async def test_with_the_jobs_public_key_but_another_of_his_own_nobody_is_let_in(
    directory: Path, caplog: pytest.LogCaptureFixture
) -> None:
    keys, inbox = generate_keys(), Inbox()
    transport = ZmqTransport("h.1", "tcp://127.0.0.1:0", SETTINGS)
    await transport.start(inbox)
    (to,) = strangers.parse_all(transport.address)
    context = zmq.Context()
    for _ in range(3):
        stranger = context.socket(zmq.DEALER)
        monitor = stranger.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_AUTH)
        strangers.dial(stranger, to, keys)
        stranger.send_multipart(strangers.hello("x.1"))
        stranger.send_multipart([b"garbage"])
        assert await asyncio.to_thread(monitor.poll, 5000)
        assert recv_monitor_message(monitor)["value"] == 400
        assert await asyncio.to_thread(stranger.poll, 50) == 0
        stranger.disable_monitor()
        monitor.close(0)
        stranger.close(0)
    context.term()
    async with asyncio.timeout(5):
        while read_counts(transport).rejected.get("unknown key", 0) < 3:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
    assert read_counts(transport).rejected == {"unknown key": 3}
    assert read_counts(transport)[0] == read_counts(transport).messages_in == 0
    assert inbox.records == []
    logged = [r.message for r in caplog.records if "unknown key" in r.message]
    assert len(logged) == 1
    assert "127.0.0.1" in logged[0]
    assert KEYS.secret.hex() not in caplog.text
    await transport.close()


async def test_whoever_is_asked_for_is_answered_in_order_and_2000_a_second_at_most() -> None:
    refused: list[str] = []
    context = zmq.Context()
    asked = Authenticator(context, KEYS, SimpleNamespace(count_refused_key=refused.append))  # type: ignore[arg-type]
    libzmq = context.socket(zmq.DEALER)
    libzmq.connect("inproc://zeromq.zap.01")
    who = [[b"CURVE", KEYS.public]] * 97 + [
        [b"CURVE", generate_keys().public],
        [b"NULL"],
        [b"CURVE"],
    ]
    for number, words in enumerate(who):
        head = [b"", b"1.0", b"%d" % number, b"job", b"10.0.0.9", b""]
        libzmq.send_multipart([*head, *words])
    began = asyncio.get_running_loop().time()
    asked._answer_authentication_requests()
    answers = [libzmq.recv_multipart(zmq.NOBLOCK) for _ in range(20)]
    assert libzmq.poll(0) == 0, "twenty at once"
    assert asked._resume_timer is not None
    assert asked._resume_timer.when() - began >= 0.01
    answers += [await asyncio.to_thread(libzmq.recv_multipart) for _ in range(80)]
    assert [(int(number), status) for _, _, number, status, *_ in answers] == [
        (number, b"200" if number < 97 else b"400") for number in range(100)
    ]
    assert refused == ["10.0.0.9"] * 3
    asked.close()
    libzmq.close(0)
    context.term()


def test_where_nobody_can_be_asked_nobody_is_let_in() -> None:
    context = zmq.Context()
    bound = RouterSocket(context, SETTINGS)
    friend = context.socket(zmq.DEALER)
    monitor = friend.get_monitor_socket(zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED)
    strangers.dial(friend, bound.bind(strangers.parse_all("tcp://127.0.0.1:0")[0]), KEYS)
    assert monitor.poll(10_000)
    assert recv_monitor_message(monitor)["event"] == zmq.EVENT_DISCONNECTED
    friend.disable_monitor()
    for one in (monitor, friend):
        one.close(0)
    bound.close(0.0)
    context.term()


async def test_a_crowd_that_comes_at_once_is_let_in_by_turns(
    visited: Visited, friend: Friend
) -> None:
    context = zmq.Context()
    crowd = [strangers.dealer(context, visited.tcp, KEYS) for _ in range(60)]
    for number, one in enumerate(crowd):
        one.send_multipart(strangers.hello(f"c.{number}"))
    for one in crowd:
        assert await asyncio.to_thread(one.poll, 20_000)
        assert frames.decode_batch(one.recv_multipart()).kind == frames.WELCOME
    assert (await friend.health())[:1] == ({},)
    for one in crowd:
        one.close(0)
    context.term()


@pytest.mark.parametrize("handshake_s", [HANDSHAKE_S])
async def test_a_port_tells_a_stranger_nothing_but_that_it_speaks_zeromq(
    visited: Visited, friend: Friend
) -> None:
    to = (visited.tcp.target, visited.tcp.port)

    def scan() -> None:
        with socket.create_connection(to, source_address=("127.0.0.2", 0)) as outside:
            assert _all(outside) == b""
        for sent, greeting in ((b"", 10), (GREETING, 64), (GREETING[:20], 64), (b"\x01\0", 10)):
            with socket.create_connection(to) as silent:
                silent.sendall(sent)
                assert len(_all(silent)) in (greeting, 0)  # a reset takes it back
        null = GREETING.replace(b"CURVE", b"NULL\0") + strangers.zmtp(4, b"\x05READY")
        for sent in ([b"GET / HTTP/1.1\r\n\r\n" * 9], [null], [GREETING, strangers._COMMANDS[0]]):
            assert len(strangers.visit_raw(visited.tcp, sent)) in (0, 10, 64)

    await asyncio.to_thread(scan)
    health = await friend.rejected("no handshake", 7)
    assert set(health.rejected) == {"no handshake"}
    assert health.known == health.links == 1


def _all(connection: socket.socket) -> bytes:
    """What comes until the other side ends it."""
    connection.settimeout(PATIENCE_S)
    got = b""
    try:
        while data := connection.recv(4096):
            got += data
    except ConnectionResetError:
        pass
    return got


async def test_a_peer_restarted_at_the_same_port_is_reached_again(directory: Path) -> None:
    a, at_a = ZmqTransport("a.1", f"ipc://{directory}/a", SETTINGS), Inbox()
    await a.start(at_a)
    address = "tcp://127.0.0.1:0"
    for incarnation in range(3):
        b, at_b = ZmqTransport(f"b.{incarnation}", address, SETTINGS), Inbox()
        await b.start(at_b)
        address = b.address
        a.connect(b.peer, address).send(Record(b"x", [bytes(3_000_000)]))
        await at_b.until_count(1)
        await b.close()
        await at_a.until(lambda n=incarnation: len(at_a.lost) == n + 1)
    await a.close()


async def test_links_go_on_while_strangers_use_up_all_file_descriptors(
    visited: Visited, friend: Friend, directory: Path
) -> None:
    before = await friend.health()
    process = psutil.Process(visited.process.pid)
    fd_limit = 60
    process.rlimit(psutil.RLIMIT_NOFILE, (fd_limit, fd_limit))
    to = (visited.tcp.target, visited.tcp.port)
    with contextlib.ExitStack() as stack:
        connections = [stack.enter_context(socket.create_connection(to)) for _ in range(70)]
        async with asyncio.timeout(PATIENCE_S):
            while process.num_fds() < fd_limit:  # noqa: ASYNC110 - nothing tells
                await asyncio.sleep(0.01)
        for _ in range(5):
            assert await friend.ask(b"still there") == b"still there"
        assert process.num_fds() == fd_limit, "they were all there meanwhile"

        # The process needs a free descriptor to report its health, so all strangers leave first.
        for connection in connections:
            connection.shutdown(socket.SHUT_WR)
        for connection in connections:
            await asyncio.to_thread(_all, connection)
    after = await friend.rejected("no handshake", 70)
    assert (after.fds, after.known) == (before.fds, 1)


async def test_a_flood_while_the_loop_is_busy_does_not_hold_up_the_close() -> None:
    transport = ZmqTransport("h.1", "tcp://127.0.0.1:0", SETTINGS)
    await transport.start(Inbox())
    (to,) = strangers.parse_all(transport.address)
    stop, made = threading.Event(), []

    def flood() -> None:
        with contextlib.suppress(ConnectionError):  # the last one may come after the close
            while not stop.is_set():
                with socket.create_connection((to.target, to.port), 5) as connection:
                    connection.sendall(b"GET / HTTP/1.1\r\n\r\n" * 9)
                    made.append(connection)

    thread = threading.Thread(target=flood)
    thread.start()
    time.sleep(1.5)  # noqa: ASYNC251 - some thousand connections, whose events nobody reads
    stop.set()
    async with asyncio.timeout(5):
        await transport.close()
    await asyncio.to_thread(thread.join)
    assert len(made) > 100


@pytest.mark.timeout(900)
@pytest.mark.parametrize("handshake_s", [HANDSHAKE_S])
async def test_changed_frames_end_their_connections_and_nothing_else(
    visited: Visited, friend: Friend
) -> None:
    total = int(os.environ.get("RUNTIME_FUZZ_FRAMES", "6000"))
    draw = random.Random(int(os.environ.get("RUNTIME_FUZZ_SEED", "7")))
    await _fuzz(visited, friend, draw, max(4000, total // 10))
    before = await _at_rest(friend)
    began = time.monotonic()
    sent = await _fuzz(visited, friend, draw, total)
    after = await _at_rest(friend)
    print(f"{sent} in {time.monotonic() - began:.0f} s", before, after, sep="\n")
    assert visited.process.poll() is None
    assert after.fds <= before.fds
    assert after.known == after.links == 1
    assert after.rss - before.rss < 8 * 1024 * 1024
    assert sum(after.rejected.values()) - sum(before.rejected.values()) > sent["connections"] // 2


async def _fuzz(visited: Visited, friend: Friend, draw: random.Random, total: int) -> Counter[str]:
    """In bits, so that what waits to be read is never much."""
    sent: Counter[str] = Counter()
    while sent["raw"] + sent["curve"] + sent["plain"] < total:
        sent += await asyncio.to_thread(_fuzz_a_bit, visited, draw)
        assert await friend.ask(b"still there") == b"still there"
        await _drained(friend)
    return sent


def _fuzz_a_bit(visited: Visited, draw: random.Random) -> Counter[str]:
    sent: Counter[str] = Counter()
    with zmq.Context() as context:
        for _ in range(40):
            some = strangers.raw_frames(draw)
            strangers.visit_raw(visited.tcp, some)
            sent["raw"] += len(some)
            for kind, to, keys in (("curve", visited.tcp, KEYS), ("plain", visited.ipc, None)):
                messages = strangers.visit_with_keys(context, to, keys, draw, 12)
                sent[kind] += sum(map(len, messages))
            sent["connections"] += 3
    return sent


async def _drained(friend: Friend) -> None:
    """When all connections of strangers have ended, and what came by them was read."""
    async with asyncio.timeout(20):
        while (await friend.health()).known > 1:  # noqa: ASYNC110 - nothing tells
            await asyncio.sleep(0.005)


async def _at_rest(friend: Friend) -> Health:
    await _drained(friend)
    await asyncio.sleep(HANDSHAKE_S + 0.5)
    return await friend.health()


def test_no_key_is_in_an_argument_an_environment_or_a_file_that_others_can_read(
    visited: Visited, directory: Path
) -> None:
    child = psutil.Process(visited.process.pid)
    assert leaks(KEYS, [os.getpid(), child.pid], [directory]) == []
    assert stat.S_IMODE(os.stat(visited.ipc.target).st_mode) == 0o600
    found = directory / "found"
    found.write_text(KEYS.secret.hex())
    found.chmod(0o644)
    argv = ["sleep", "60", z85.encode(KEYS.secret)]
    with subprocess.Popen(argv[:2], env={"KEY": base64.b64encode(KEYS.secret)}) as other:
        until = time.monotonic() + 5.0  # exec closes files before the new environment can be seen
        while len(leaks(KEYS, [other.pid], [directory])) < 2 and time.monotonic() < until:
            time.sleep(0.01)
        found_by_us = leaks(KEYS, [other.pid], [directory])
        other.kill()
    assert len(found_by_us) == 2
