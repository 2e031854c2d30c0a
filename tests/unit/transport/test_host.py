"""The transport contract with unix sockets and ZeroMQ together, and which peer takes which way."""

from __future__ import annotations

import os
import socket
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from runtime.errors import ConfigError
from runtime.transport.address import parse
from runtime.transport.arena import ArenaTable
from runtime.transport.base import Record, TrafficClass
from runtime.transport.host import HostTransport
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool
from runtime.transport.unix_link import UnixLink
from runtime.transport.unix_transport import UnixTransport
from runtime.transport.zmq_link import ZmqLink
from runtime.transport.zmq_transport import generate_keys
from tests.support.transport_contract import Inbox, Network, Peers, TransportContract, echo
from tests.support.transport_counts import read_counts

SETTINGS = SocketSettings(connect_s=0.6)


class HostNetwork:
    def __init__(self, directory: Path, local: bool, pool: SharedMemoryPool | None = None) -> None:
        self.directory = directory
        self.local = local
        self.pool = pool

    def transport(self, peer: str) -> HostTransport:
        address = f"ipc://{self.directory}/{peer}"
        return HostTransport(peer, address, local=self.local, pool=self.pool, settings=SETTINGS)


class TestContract(TransportContract):
    @pytest.fixture(params=["inline", "shared memory"])
    def network(self, directory: Path, request: pytest.FixtureRequest) -> Iterator[Network]:
        allowances = ArenaTable(0 if request.param == "inline" else 1 << 27, 1)
        yield HostNetwork(
            directory, local=True, pool=SharedMemoryPool.from_spec(allowances.make_spec(0))
        )
        os.close(allowances._fd)


@pytest.fixture
async def peers(directory: Path) -> AsyncIterator[Peers]:
    peers = Peers(HostNetwork(directory, local=True))
    yield peers
    await peers.close()


async def test_within_a_host_calls_and_control_have_a_unix_socket_each(peers: Peers) -> None:
    a, _ = await peers.start("a.1")
    b, inbox = await peers.start("b.1")
    rpc = a.connect("b.1", b.address)
    control = a.connect("b.1", b.address, TrafficClass.CONTROL)
    assert isinstance(rpc, UnixLink)
    assert isinstance(control, UnixLink)
    rpc.send(Record(b"x"))
    control.send(Record(b"y"))
    await inbox.until_count(2)
    assert {link.traffic_class for link, _ in inbox.records} == {
        TrafficClass.RPC,
        TrafficClass.CONTROL,
    }
    total = read_counts(a)
    assert (total.links, total.records_out, total.messages_out) == (2, 2, 2)


async def test_without_a_unix_socket_there_is_no_socket_for_it(directory: Path) -> None:
    peers = Peers(HostNetwork(directory, local=False))
    a, _ = await peers.start("a.1")
    b, _ = await peers.start("b.1")
    assert os.listdir(directory) in (["a.1", "b.1"], ["b.1", "a.1"])
    assert isinstance(a.connect("b.1", b.address), ZmqLink)
    data = bytes(1_000_000)
    assert a.stage([data])[0] is data, "no memory is shared there"
    await peers.close()


async def test_one_with_a_unix_socket_and_one_without_reach_each_other(directory: Path) -> None:
    one = Peers(HostNetwork(directory, True))
    other = Peers(HostNetwork(directory, False))
    a, at_a = await one.start("a.1")
    b, at_b = await other.start("b.1")
    a.connect("b.1", b.address).send(Record(b"to b"))
    b.connect("a.1", a.address).send(Record(b"to a"))
    await at_a.until_count(1)
    await at_b.until_count(1)
    await one.close()
    await other.close()


async def test_another_process_at_the_path_of_a_peer_is_not_told_what_was_meant_for_it(
    peers: Peers, directory: Path
) -> None:
    a, at_a = await peers.start("a.1")
    b, _ = await peers.start("b.1")
    os.unlink(directory / "b.1.u")
    other = UnixTransport("b.2", parse(f"ipc://{directory}/b.1"))
    at_other = Inbox()
    await other.start(at_other)
    a.connect("b.1", b.address).send(Record(b"for b.1 only"))
    await at_a.until(lambda: at_a.lost)
    assert "wrong peer" in at_a.lost[0][1]
    assert at_other.records == []
    await other.close()


async def test_a_link_that_was_cut_is_made_anew(peers: Peers) -> None:
    a, at_a = await peers.start("a.1")
    b, at_b = await peers.start("b.1")
    link = a.connect("b.1", b.address)
    link.send(Record(b"before"))
    await at_b.until_count(1)
    assert isinstance(link, UnixLink)
    assert link.connection is not None
    link.connection._socket.shutdown(socket.SHUT_RDWR)
    await at_a.until(lambda: at_a.lost)
    await at_b.until(lambda: at_b.lost)
    assert [lost for lost, _ in at_a.lost] == [link]
    a.connect("b.1", b.address).send(Record(b"after"))
    await at_b.until_count(2)


async def test_a_local_socket_that_cannot_be_bound_fails_the_start_and_leaves_nothing(
    directory: Path,
) -> None:
    os.mkdir(directory / "a.u")
    transport = HostTransport("a.1", f"ipc://{directory}/a", settings=SETTINGS)
    with pytest.raises(ConfigError, match=r"a\.u"):
        await transport.start(Inbox())
    assert os.listdir(directory) == ["a.u"]
    await transport.close()


async def test_a_peer_of_this_host_is_reached_by_a_unix_socket_and_of_another_one_by_tcp(
    directory: Path,
) -> None:
    os.mkdir(directory / "there")
    settings = replace(SETTINGS, security=generate_keys())
    made = {}
    for name in ("a", "b", "there/c"):
        text = f"tcp://127.0.0.1:0 ipc://{directory}/{name}"
        made[name] = HostTransport(f"{name}.1", text, settings=settings), Inbox(echo)
        await made[name][0].start(made[name][1])
    (a, _), (b, at_b), (c, at_c) = made.values()
    near = a.connect(b.peer, b.address)
    far = a.connect(c.peer, c.address)
    assert isinstance(near, UnixLink)
    assert isinstance(far, ZmqLink)
    assert far.endpoint.startswith("tcp://127.0.0.1:")
    for link in (near, far, a.connect(c.peer, c.address, TrafficClass.CONTROL)):
        link.send(Record(b"x", [bytes(3_000_000)]))
    await at_b.until_count(1)
    await at_c.until_count(2)
    assert isinstance(c.connect(a.peer, a.address), ZmqLink)
    assert at_b.lost == at_c.lost == []
    for transport, _ in made.values():
        await transport.close()
    assert os.listdir(directory) == ["there"]
