"""The transport contract over ipc and tcp. Tests with other processes are in `integration`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import stat
from dataclasses import replace
from pathlib import Path

import pytest

from runtime.errors import ConfigError, MisuseError
from runtime.transport import zmq_socket, zmq_transport
from runtime.transport.address import parse, parse_all
from runtime.transport.base import Record, TrafficClass
from runtime.transport.settings import SocketSettings
from runtime.transport.zmq_transport import ZmqTransport, generate_keys
from tests.support.transport_contract import Inbox, Network, Peers, TransportContract, echo

KEYS = generate_keys()
SETTINGS = SocketSettings(connect_s=1.5, security=KEYS)


class IpcNetwork:
    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def transport(self, peer: str) -> ZmqTransport:
        return ZmqTransport(peer, f"ipc://{self.directory}/{peer}", SETTINGS)


class TcpNetwork:
    """Addresses must be known before a peer listens, so each peer id gets a free port once."""

    def __init__(self) -> None:
        self._addresses: dict[str, str] = {}

    def transport(self, peer: str) -> ZmqTransport:
        fresh = f"tcp://127.0.0.1:{_free_port()}?key={KEYS.public.hex()}"
        address = self._addresses.setdefault(peer, fresh)
        return ZmqTransport(peer, address, SETTINGS)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


class TestContract(TransportContract):
    @pytest.fixture(params=["ipc", "tcp"])
    def network(self, request: pytest.FixtureRequest, directory: Path) -> Network:
        return IpcNetwork(directory) if request.param == "ipc" else TcpNetwork()


async def test_the_socket_file_is_private_and_removed(directory: Path) -> None:
    transport = ZmqTransport("a.1", f"ipc://{directory}/a")
    await transport.start(Inbox())
    assert stat.S_IMODE(os.stat(directory / "a").st_mode) == 0o600
    await transport.close()
    assert os.listdir(directory) == []


async def test_a_file_left_by_a_dead_process_is_taken_over(directory: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(directory / "a"))
    transport = ZmqTransport("a.1", f"ipc://{directory}/a")
    await transport.start(Inbox())
    await transport.close()


async def test_a_failed_bind_leaves_the_owner_of_the_address_alone(directory: Path) -> None:
    peers = Peers(IpcNetwork(directory))
    _, inbox = await peers.start("a.1")
    with pytest.raises(ConfigError, match="another process listens there"):
        await peers.start("a.1")
    other, _ = await peers.start("b.1")
    other.connect("a.1", f"ipc://{directory}/a.1").send(Record(b"x"))
    await inbox.until_count(1)
    await peers.close()


async def test_port_zero_becomes_a_real_port() -> None:
    transport = ZmqTransport("a.1", "tcp://127.0.0.1:0", SETTINGS)
    await transport.start(Inbox())
    bound = parse(transport.address)
    assert (bound.target, bound.key) == ("127.0.0.1", KEYS.public)
    assert bound.port > 0
    await transport.close()


async def test_a_directory_that_is_missing_is_named() -> None:
    transport = ZmqTransport("a.1", "ipc:///nowhere/at/all")
    with pytest.raises(ConfigError, match="ipc:///nowhere/at/all"):
        await transport.start(Inbox())
    await transport.close()


def test_wrong_ids_and_addresses_are_refused_at_once() -> None:
    with pytest.raises(MisuseError, match="peer id"):
        ZmqTransport("", "ipc:///tmp/a")
    with pytest.raises(MisuseError, match="peer id"):
        ZmqTransport("x" * 300, "ipc:///tmp/a")
    with pytest.raises(ConfigError, match="mem://a"):
        ZmqTransport("a.1", "mem://a")


async def test_one_transport_is_reached_by_ipc_from_its_folder_and_by_tcp_from_elsewhere(
    directory: Path,
) -> None:
    os.mkdir(directory / "elsewhere")
    texts = {
        name: f"ipc://{directory}/{name} tcp://127.0.0.1:0" for name in ("a", "b", "elsewhere/c")
    }
    made = {}
    for name, text in texts.items():
        made[name] = ZmqTransport(f"{name}.1", text, SETTINGS), Inbox()
        await made[name][0].start(made[name][1])
    (b, at_b) = made["b"]
    reached = {}
    ipc, tcp = parse_all(b.address)
    assert (str(ipc), tcp.key) == (f"ipc://{directory}/b", KEYS.public)
    for name in ("a", "elsewhere/c"):
        for traffic_class in (
            TrafficClass.CONTROL,
            TrafficClass.RPC,
        ):  # one socket that dials connects both ways, in turn
            link = made[name][0].connect("b.1", b.address, traffic_class)
            link.send(Record(b"x", [bytes(3_000_000)]))
            reached[name] = link.endpoint
        itself = made[name][0].connect(f"{name}.1", made[name][0].address)
        assert itself.endpoint.startswith("ipc:")
    await at_b.until_count(4)
    assert reached == {"a": ipc.endpoint, "elsewhere/c": tcp.endpoint}
    assert [inbox.lost for _, inbox in made.values()] == [[], [], []]
    for transport, _ in made.values():
        await transport.close()
    assert os.listdir(directory) == ["elsewhere"]


async def test_a_socket_that_dials_has_encrypted_and_plain_connections_at_once(
    directory: Path,
) -> None:
    a = ZmqTransport("a.1", f"ipc://{directory}/a", SETTINGS)
    at_a = Inbox()
    await a.start(at_a)
    others = []
    for number, text in enumerate(
        ["tcp://127.0.0.1:0", f"ipc://{directory}/c", "tcp://[::1]:0"] * 2
    ):
        other = ZmqTransport(f"b.{number}", text.replace("/c", f"/c{number}"), SETTINGS)
        await other.start(Inbox(echo))
        others.append(other)
        a.connect(other.peer, other.address).send(Record(b"%d" % number))
    await at_a.until_count(6)
    assert sorted(at_a.headers) == [b"%d" % number for number in range(6)]
    assert at_a.lost == []
    for transport in (a, *others):
        await transport.close()


async def test_a_port_is_one_of_the_range_and_a_full_range_is_named() -> None:
    low = _free_port()
    with contextlib.ExitStack() as stack:
        taken = stack.enter_context(socket.socket())
        taken.bind(("127.0.0.1", low))
        settings = replace(SETTINGS, ports=(low, low + 3), connect_s=0.1)
        made = [ZmqTransport(f"a.{n}", "tcp://127.0.0.1:0", settings) for n in range(5)]
        started = 0
        words = rf"cannot bind 127\.0\.0\.1: none of the 4 ports {low} to {low + 3} is free"
        with pytest.raises(ConfigError, match=words):  # noqa: PT012 - unknown how many are free
            for transport in made:
                await transport.start(Inbox())
                started += 1
    ports = {parse(transport.address).port for transport in made[:started]}
    assert 0 < len(ports) == started
    assert ports <= {low + 1, low + 2, low + 3}
    for transport in made:
        await transport.close()


async def test_a_port_that_is_only_borrowed_is_waited_for() -> None:
    with socket.create_server(("127.0.0.1", 0)) as borrower:
        _, port = borrower.getsockname()
        transport = ZmqTransport("a.1", "tcp://127.0.0.1:0", replace(SETTINGS, ports=(port, port)))
        asyncio.get_running_loop().call_later(0.2, borrower.close)
        await transport.start(Inbox())
    assert parse(transport.address).port == port
    await transport.close()


async def test_a_range_that_may_not_be_bound_is_not_tried_to_its_end() -> None:
    settings = replace(SETTINGS, ports=(20_000, 29_999))
    transport = ZmqTransport("a.1", "tcp://192.0.2.1:0", settings)
    with pytest.raises(ConfigError, match=r"cannot bind tcp://192\.0\.2\.1:2\d+: "):
        await transport.start(Inbox())
    await transport.close()


async def test_a_bind_that_fails_takes_the_other_addresses_along(directory: Path) -> None:
    text = f"tcp://192.0.2.1:0 ipc://{directory}/a"
    transport = ZmqTransport("a.1", text, SETTINGS)
    with pytest.raises(ConfigError, match=r"192\.0\.2\.1"):
        await transport.start(Inbox())
    assert os.listdir(directory) == []
    await transport.close()


async def test_nothing_goes_over_tcp_without_keys(directory: Path) -> None:
    plain = SocketSettings()
    with pytest.raises(ConfigError, match="is not encrypted: this process has no keys"):
        ZmqTransport("a.1", f"ipc://{directory}/a tcp://127.0.0.1:0", plain)
    for settings, key, words in (
        (plain, "", "is not encrypted: this process has no keys"),
        (plain, f"?key={KEYS.public.hex()}", "is encrypted, and this process has no keys"),
        (SETTINGS, "", "is not encrypted: this address has no key"),
        (replace(SETTINGS, insecure=True), "", "is not encrypted: this address has no key"),
    ):
        transport = ZmqTransport("a.1", f"ipc://{directory}/a", settings)
        await transport.start(Inbox())
        with pytest.raises(ConfigError, match=words):
            transport.connect("b.1", f"tcp://127.0.0.1:1{key}")
        await transport.close()


@pytest.mark.parametrize(
    ("accept_from", "words"),
    [
        (("::1",), "nobody could connect, of ::1 none is IPv4"),
        (("127.0.0.1", "host-1"), "accept_from has 'host-1', no IP address"),
    ],
)
async def test_a_filter_that_would_let_in_nobody_or_everybody_is_refused(
    accept_from: tuple[str, ...], words: str
) -> None:
    settings = replace(SETTINGS, accept_from=accept_from)
    transport = ZmqTransport("a.1", "tcp://127.0.0.1:0", settings)
    with pytest.raises(ConfigError, match=words):
        await transport.start(Inbox())
    await transport.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "localhost"])
async def test_addresses_of_both_kinds_may_be_let_in(host: str, directory: Path) -> None:
    settings = replace(SETTINGS, accept_from=("127.0.0.1", "::1", "fe80::1%of-another"))
    where = f"[{host}]" if ":" in host else host
    a, b = (ZmqTransport(f"{n}.1", f"tcp://{where}:0", settings) for n in "ab")
    inbox = Inbox(echo)
    await a.start(Inbox())
    await b.start(inbox)
    a.connect("b.1", b.address).send(Record(b"x", [bytes(3_000_000)]))
    await inbox.until_count(1)
    await a.close()
    await b.close()


async def test_a_link_without_a_socket_is_lost_unless_it_is_closed_first(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object) -> None:
        raise OSError("no socket is left")

    peers = Peers(IpcNetwork(directory))
    a, at_a = await peers.start("a.1")
    b, _ = await peers.start("b.1")
    monkeypatch.setattr(zmq_transport, "RouterSocket", refuse)
    a.connect("b.1", b.address).close()
    link = a.connect("b.1", b.address)
    link.send(Record(b"x"))
    assert not link.send_now(Record(b"x"))
    assert link.count_queued_bytes() == 0

    await at_a.until(lambda: at_a.lost)
    [(lost_link, reason)] = at_a.lost
    assert lost_link is link
    assert reason.startswith("a.1 cannot connect: ")
    assert "no socket is left" in reason
    await peers.close()


async def test_a_message_that_fails_half_way_ends_its_link_and_no_other(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(part: object) -> None:
        raise MemoryError

    peers = Peers(IpcNetwork(directory))
    a, at_a = await peers.start("a.1")
    b, at_b = await peers.start("b.1", echo)
    c, at_c = await peers.start("c.1", echo)
    to_b = a.connect("b.1", b.address)
    to_c = a.connect("c.1", c.address)
    to_b.send(Record(b"first"))
    to_c.send(Record(b"first"))
    await at_a.until_count(2)

    monkeypatch.setattr(zmq_socket, "_make_frame", refuse)
    to_b.send(Record(b"large", [bytes(3_000_000)]))
    to_c.send(Record(b"second"))
    await at_c.until_count(2)
    await at_a.until(lambda: at_a.lost)
    await at_b.until(lambda: at_b.lost)

    [(lost_link, reason)] = at_a.lost
    assert lost_link is to_b
    assert reason.startswith("a.1 cannot go on with the connection")
    assert at_b.headers == [b"first"]
    assert at_c.headers == [b"first", b"second"]
    await peers.close()


async def test_the_kernel_probes_an_idle_link_for_longer_than_an_outage() -> None:
    peers = Peers(TcpNetwork())
    listener, inbox = await peers.start("a.1")
    dialler, _ = await peers.start("b.1")
    link = dialler.connect("a.1", listener.address)
    link.send(Record(b"x"))
    await inbox.until_count(1)
    with socket.socket(fileno=os.dup(link.get_socket_fd())) as connection:
        assert connection.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        options = (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
        idle_s, interval_s, count = (
            connection.getsockopt(socket.SOL_TCP, each) for each in options
        )
    await peers.close()
    assert idle_s < SETTINGS.outage_s < interval_s * count < 2 * SETTINGS.outage_s


async def test_a_dial_outlasts_a_peer_whose_kernel_alone_answers() -> None:
    dialler = ZmqTransport("b.1", "tcp://127.0.0.1:0", replace(SETTINGS, paused_peer_s=30))
    await dialler.start(Inbox())
    with socket.create_server(("127.0.0.1", 0)) as paused:
        address = f"tcp://127.0.0.1:{paused.getsockname()[1]}?key={KEYS.public.hex()}"
        dialler.connect("a.1", address).send(Record(b"x"))
        await asyncio.sleep(SETTINGS.connect_s + 0.5)
    listener = ZmqTransport("a.1", address, SETTINGS)
    inbox = Inbox()
    await listener.start(inbox)
    try:
        await inbox.until_count(1)
    finally:
        await dialler.close()
        await listener.close()
