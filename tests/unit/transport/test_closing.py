"""A closing link delivers while its peer takes bytes, and ends when the peer takes none."""

import asyncio
import socket
import time
from contextlib import suppress

import pytest

from runtime.transport.address import parse
from runtime.transport.base import Record
from runtime.transport.settings import SocketSettings
from runtime.transport.unix_transport import UnixTransport
from runtime.transport.zmq_transport import ZmqTransport, generate_keys
from tests.support.transport_contract import Inbox

KIB = 1024
LINGER_S = 0.5
SETTINGS = SocketSettings(security=generate_keys())


class SlowNetwork:
    """A relay for one connection, which passes on `chunk_bytes` every 10 ms in each direction."""

    def __init__(self, family, own_address, target):
        self.chunk_bytes = 64 * KIB
        self.is_frozen = False
        self.listener = socket.socket(family)
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
        self.listener.setblocking(False)
        self.listener.bind(own_address)
        self.listener.listen()
        self._task = asyncio.create_task(self._relay(family, target))

    async def close(self):
        self._task.cancel()
        await asyncio.wait([self._task])
        self.listener.close()

    async def _relay(self, family, target):
        loop = asyncio.get_running_loop()
        near, _ = await loop.sock_accept(self.listener)
        with near, socket.socket(family) as far:
            far.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 64 * KIB)
            far.setblocking(False)
            await loop.sock_connect(far, target)
            await asyncio.gather(self._pass_on(near, far), self._pass_on(far, near))

    async def _pass_on(self, source, destination):
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while chunk := await loop.sock_recv(source, self.chunk_bytes):
                await loop.sock_sendall(destination, chunk)
                await asyncio.sleep(3600 if self.is_frozen else 0.01)
            destination.shutdown(socket.SHUT_WR)


class Connection:
    """Two transports with a link over a `SlowNetwork`. `sender` is the end that will close."""

    async def open(self, kind, sending_side, directory):
        dialler = make_transport(kind, "a.1", directory)
        listener = make_transport(kind, "b.1", directory)
        self._transports = [dialler, listener]
        at_dialler = Inbox()
        at_listener = Inbox()
        await dialler.start(at_dialler)
        await listener.start(at_listener)

        if kind == "tcp":
            address = parse(listener.address)
            target = (address.target, address.port)
            self.network = SlowNetwork(socket.AF_INET, ("127.0.0.1", 0), target)
            _, port = self.network.listener.getsockname()
            dialled = dialler.connect("b.1", str(address._replace(port=port)))
        else:
            suffix = ".u" if kind == "unix" else ""
            paths = (f"{directory}/relay{suffix}", f"{directory}/b.1{suffix}")
            self.network = SlowNetwork(socket.AF_UNIX, *paths)
            address = f"ipc://{directory}/relay"
            dialled = dialler.connect("b.1", parse(address) if kind == "unix" else address)
        dialled.send(Record(b"hello"))
        await at_listener.until_count(1)
        accepted, _ = at_listener.records.pop()

        if sending_side == "dialler":
            self.sender, self.link, self.inbox = dialler, dialled, at_listener
        else:
            self.sender, self.link, self.inbox = listener, accepted, at_dialler

    async def close(self):
        await self.network.close()
        for transport in self._transports:
            await transport.close(0)


def make_transport(kind, peer, directory):
    if kind == "unix":
        return UnixTransport(peer, parse(f"ipc://{directory}/{peer}"), settings=SETTINGS)
    address = "tcp://127.0.0.1:0" if kind == "tcp" else f"ipc://{directory}/{peer}"
    return ZmqTransport(peer, address, SETTINGS)


@pytest.fixture
async def connection(kind, sending_side, directory):
    made = Connection()
    await made.open(kind, sending_side, directory)
    yield made
    await made.close()


async def assert_closing_delivers(connection, sizes):
    for size in sizes:
        connection.link.send(Record(b"data", [bytes(size)]))
    await connection.sender.close(LINGER_S)
    inbox = connection.inbox
    await inbox.until(lambda: inbox.lost)
    assert [len(record.buffers[0]) for _, record in inbox.records] == sizes


@pytest.mark.parametrize("sending_side", ["dialler", "listener"])
@pytest.mark.parametrize("kind", ["tcp", "unix"])
async def test_all_arrives_over_a_network_that_needs_longer_than_the_linger_time(connection):
    await assert_closing_delivers(connection, [100 * KIB] * 40 + [6000 * KIB, 1])


@pytest.mark.parametrize(("kind", "sending_side"), [("ipc", "dialler"), ("ipc", "listener")])
async def test_one_message_that_zeromq_holds_may_need_longer_than_the_linger_time(connection):
    connection.network.chunk_bytes = 8 * KIB
    await assert_closing_delivers(connection, [1000 * KIB])


@pytest.mark.parametrize("sending_side", ["dialler", "listener"])
@pytest.mark.parametrize("kind", ["tcp", "unix"])
async def test_closing_ends_when_the_peer_takes_nothing(connection):
    connection.network.is_frozen = True
    connection.link.send(Record(b"data", [bytes(16_000 * KIB)]))
    await connection.sender.close(0.1)
    assert connection.inbox.records == []
    assert connection.link.count_queued_bytes() == 0


@pytest.mark.may_block
async def test_a_slow_reader_gets_all_that_had_arrived_when_the_connection_ended(directory):
    sender = make_transport("ipc", "a.1", directory)
    reader = make_transport("ipc", "b.1", directory)
    inbox = Inbox()
    await sender.start(Inbox())
    await reader.start(inbox)
    link = sender.connect("b.1", reader.address)
    link.send(Record(b"hello"))
    await inbox.until_count(1)

    inbox.answer = lambda link, record: time.sleep(0.05)
    # ZeroMQ takes all these messages for the reader, whose loop does not run meanwhile.
    for _ in range(12):
        link.send(Record(b"data", [bytes(64 * KIB)]))
        while link.count_queued_bytes():
            time.sleep(0.001)  # noqa: ASYNC251 - the reader's loop is not to run yet
            link._router.flush(link)
    await sender.close(0.001)
    await inbox.until(lambda: inbox.lost)
    await reader.close()
    assert inbox.headers == [b"hello"] + [b"data"] * 12
