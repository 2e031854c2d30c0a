"""The transport contract over unix sockets, with and without an arena, and what only they do."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import socket
import stat
import sys
import threading
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from runtime.errors import ConfigError
from runtime.transport.address import Address, parse
from runtime.transport.arena import ArenaTable
from runtime.transport.base import Link, Record, TrafficClass
from runtime.transport.settings import SocketSettings
from runtime.transport.shared_memory import SharedMemoryPool, find_segment_use
from runtime.transport.unix_framing import StreamDecoder, encode, make_scratch
from runtime.transport.unix_link import UnixLink
from runtime.transport.unix_transport import UnixTransport
from runtime.wire import frames
from tests.support.transport_contract import Inbox, Peers
from tests.support.transport_counts import read_counts

SETTINGS = SocketSettings(connect_s=0.6)
MIB = 1024 * 1024


class Local(UnixTransport):
    """With the addresses of all transports."""

    def __init__(self, directory: Path, peer: str, pool: SharedMemoryPool | None = None) -> None:
        self.address = f"ipc://{directory}/{peer}"
        self.pool = pool
        super().__init__(peer, parse(self.address), pool, SETTINGS)

    def connect(
        self, peer: str, address: str, traffic_class: TrafficClass = TrafficClass.RPC
    ) -> UnixLink | None:
        return super().connect(peer, parse(address), traffic_class)


class LocalNetwork:
    """`size`: of the shared memory that all may have together."""

    def __init__(self, directory: Path, size: int = 0) -> None:
        self.directory = directory
        self.allowances = ArenaTable(size, 16)
        self.pools: list[SharedMemoryPool] = []

    def transport(self, peer: str) -> Local:
        self.pools += (
            [made]
            if (made := SharedMemoryPool.from_spec(self.allowances.make_spec(len(self.pools))))
            else []
        )
        return Local(self.directory, peer, self.pools[-1])

    def in_use(self) -> int:
        """Bytes of shared memory that somebody uses."""
        gc.collect()
        for pool in self.pools:
            pool.free_idle(0.0)
        return sum(self.pools[0]._account._usage_by_slot)

    def close(self) -> None:
        os.close(self.allowances._fd)


@pytest.fixture
def shared(directory: Path) -> Iterator[LocalNetwork]:
    network = LocalNetwork(directory, 128 * MIB)
    gc.freeze()  # so that `gc.collect` is quick
    yield network
    gc.unfreeze()
    network.close()


@pytest.fixture
async def peers(directory: Path) -> AsyncIterator[Peers]:
    network = LocalNetwork(directory)
    peers = Peers(network)
    yield peers
    await peers.close()
    network.close()


# the socket's file


async def test_the_socket_file_is_private_and_removed(directory: Path) -> None:
    transport = Local(directory, "a.1")
    await transport.start(Inbox())
    assert os.listdir(directory) == ["a.1.u"]
    assert stat.S_IMODE(os.stat(directory / "a.1.u").st_mode) == 0o600
    await transport.close()
    assert os.listdir(directory) == []


async def test_a_file_left_by_a_dead_process_is_taken_over(directory: Path) -> None:
    with socket.socket(socket.AF_UNIX) as dead:
        dead.bind(str(directory / "a.1.u"))
    transport = Local(directory, "a.1")
    await transport.start(Inbox())
    await transport.close()


async def test_an_address_that_cannot_be_used_is_named() -> None:
    with pytest.raises(ConfigError, match="/nowhere/at/all"):
        await UnixTransport("a.1", Address("ipc", "/nowhere/at/all")).start(Inbox())


async def test_whoever_is_not_there_is_not_reached(peers: Peers) -> None:
    a, _ = await peers.start("a.1")
    assert a.connect("b.1", a.address.replace("a.1", "b.1")) is None


async def given_back(link: UnixLink) -> None:
    """The other end uses none of our memory any more."""
    async with asyncio.timeout(5):
        while link._lent_segments:  # noqa: ASYNC110 - nothing tells of it
            await asyncio.sleep(0.001)


def list_open_sockets() -> set[str]:
    """Name the sockets by their inodes. A count would fall whenever the collector frees one."""
    targets = {os.path.realpath(path) for path in Path("/proc/self/fd").iterdir()}
    return {target for target in targets if "socket:" in target}


async def connected(peers: Peers, inbox_answer=None) -> tuple[UnixLink, Inbox, Inbox]:
    a, at_a = await peers.start("a.1")
    b, at_b = await peers.start("b.1", inbox_answer)
    link = a.connect("b.1", b.address)
    assert isinstance(link, UnixLink)
    link.send(Record(b"hello"))
    await at_b.until_count(1)
    return link, at_a, at_b


async def test_answers_come_back_while_a_large_buffer_is_on_its_way(directory: Path) -> None:
    network = LocalNetwork(directory)
    peers = Peers(network)
    link, mine, inbox = await connected(peers)
    link.send(Record(b"large", [bytes(64 * MIB)]))
    inbox.records[0][0].send(Record(b"answer"), ordered=False)
    await mine.until_count(1)
    assert inbox.headers == [b"hello"], "it is on its way still"
    await inbox.until_count(2)
    await peers.close()
    network.close()


# shared memory


async def test_large_buffers_are_copied_once_and_their_memory_is_used_again(
    shared: LocalNetwork,
) -> None:
    peers = Peers(shared)
    link, _, inbox = await connected(peers)
    data = os.urandom(3 * MIB)
    sizes = [128 * 1024, 3 * MIB, 1000, 200_000]
    addresses = set()
    for _ in range(5):
        staged = peers.made[0].stage([data[:size] for size in sizes])
        assert [find_segment_use(buffer) is not None for buffer in staged] == [
            True,
            True,
            False,
            True,
        ]
        addresses.add(find_segment_use(staged[0]).segment.address)
        link.send(Record(b"h", staged))
        del staged
        await inbox.until_count(2)
        got = inbox.records[1][1].buffers
        assert [bytes(buffer) for buffer in got] == [data[:size] for size in sizes]
        memoryview(got[1])[0:4] = b"mine"
        assert shared.in_use() > 3 * MIB
        del got, inbox.records[1]
        await given_back(link)
    assert len(addresses) <= 5
    assert read_counts(peers.made[1]).bytes_in < 5 * (sum(sizes) + 1000)
    assert shared.in_use() == 0
    await peers.close()


async def lent(peers: Peers, count: int) -> tuple[UnixLink, Inbox, Inbox]:
    """The other end has got so many memories, and has just released the last."""
    link, at_a, at_b = await connected(peers)
    for _ in range(count):
        link.send(Record(b"h", peers.made[0].stage([bytes(MIB)])))
    await at_b.until_count(1 + count)
    at_b.records.pop()
    async with asyncio.timeout(5):
        while len(link._lent_segments) == count:  # noqa: ASYNC110 - nothing tells of it
            await asyncio.sleep(0)
    return link, at_a, at_b


@pytest.mark.parametrize("way", ["thread", "small", "shared", "large"])
async def test_a_release_soon_after_another_rides_with_the_next_message(
    shared: LocalNetwork, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    monkeypatch.setattr("runtime.transport.unix_link._SEGMENT_RELEASE_INTERVAL_S", 60.0)
    peers = Peers(shared)
    link, at_a, at_b = await lent(peers, 3)
    back = at_b.records.pop()[0]
    await asyncio.sleep(0.01)
    assert list(link._lent_segments) == [0, 1], "it wakes nobody"
    data = [b"x" * MIB] if way in ("shared", "large") else []
    send = back.send_now if way == "thread" else back.send
    send(Record(b"answer", peers.made[1].stage(data) if way == "shared" else data))
    await at_a.until_count(1)
    assert [bytes(buffer) for buffer in at_a.records[0][1].buffers] == data
    assert list(link._lent_segments) == [0]
    back._send_segment_releases()  # its time has come
    back.send(Record(b"after it"))
    await at_a.until_count(2)
    assert list(link._lent_segments) == [0], "to hear it again frees nothing else"
    await peers.close()


async def test_releases_that_no_message_takes_along_are_told_too(shared: LocalNetwork) -> None:
    peers = Peers(shared)
    link, _, at_b = await lent(peers, 4)
    at_b.records.clear()
    await given_back(link)
    assert shared.in_use() == 0
    await peers.close()


@pytest.mark.parametrize("taken", [0, 5])
async def test_a_descriptor_passes_once_however_little_the_socket_takes(
    shared: LocalNetwork, taken: int
) -> None:
    peers = Peers(shared)
    link, _, inbox = await connected(peers)
    pipe = link.connection

    def send_little(chunks: list[bytes], descriptors: list[int]) -> int:
        del pipe._send_chunks
        if not taken:
            raise BlockingIOError
        return int(pipe._send_chunks([chunks[0][:taken]], descriptors))

    pipe._send_chunks = send_little
    for byte in (b"x", b"y"):
        link.send(Record(b"h", peers.made[0].stage([byte * MIB])))
    await inbox.until_count(3)
    assert bytes(record.buffers[0][0] for _, record in inbox.records[1:]) == b"xy"
    await peers.close()


def fail_writes(link: UnixLink, *outcomes: int) -> None:
    """Make the next writes of a message with buffers fail with these error numbers."""
    left = list(outcomes)

    def fail(chunks: list[bytes], descriptors: list[int]) -> int:
        number = left.pop(0)
        if not left:
            del link.connection._send_chunks
        raise OSError(number, os.strerror(number))

    link.connection._send_chunks = fail


@pytest.mark.parametrize(
    "outcomes",
    [
        [errno.ETOOMANYREFS],
        [errno.EAGAIN, errno.ETOOMANYREFS],
        [errno.ENOBUFS, errno.ENOMEM],
    ],
)
async def test_refused_descriptors_give_way_to_the_bytes(
    shared: LocalNetwork, outcomes: list[int]
) -> None:
    peers = Peers(shared)
    link, _, inbox = await connected(peers)
    fail_writes(link, *outcomes)
    for byte in (b"x", b"y"):
        link.send(Record(b"h", peers.made[0].stage([byte * MIB])))
    await inbox.until_count(3)
    first, second = [record.buffers[0] for _, record in inbox.records[1:]]
    assert (first, second) == (b"x" * MIB, b"y" * MIB)
    assert find_segment_use(first) is None
    assert find_segment_use(second) is not None
    assert list(link._lent_segments) == [0], "both ends count the same descriptors"
    await peers.close()


async def test_a_write_that_fails_ends_the_link_at_both_ends(peers: Peers) -> None:
    link, at_a, at_b = await connected(peers)
    fail_writes(link, errno.ENOSYS)
    link.send(Record(b"dropped", [bytes(MIB)]))
    link.send(Record(b"after the gap"))
    assert at_a.lost == [], "not while its owner sends"
    await at_a.until(lambda: at_a.lost)
    await at_b.until(lambda: at_b.lost)
    assert "seccomp" in at_a.lost[0][1]
    assert "seccomp" in at_b.lost[0][1]
    assert at_b.headers == [b"hello"]


async def test_a_receiver_that_raises_ends_the_link_and_the_sender_hears_why(peers: Peers) -> None:
    def fail(link: Link, record: Record) -> None:
        raise MemoryError

    _, at_a, at_b = await connected(peers, fail)
    await at_a.until(lambda: at_a.lost)
    assert "out of memory" in at_a.lost[0][1]
    assert len(at_b.lost) == 1


async def test_what_was_received_is_sent_on_without_a_copy(shared: LocalNetwork) -> None:
    peers = Peers(shared)
    link, _, at_b = await connected(peers)
    c, at_c = await peers.start("c.1")
    link.send(Record(b"h", peers.made[0].stage([b"x" * (2 * MIB)])))
    await at_b.until_count(2)
    onward = peers.made[1].connect("c.1", c.address)
    onward.send(at_b.records.pop()[1])
    await at_c.until_count(1)
    used = shared.in_use()
    assert 2 * MIB <= used < 3 * MIB, "one copy, which the first sender keeps for the last receiver"
    assert bytes(at_c.records[0][1].buffers[0]) == b"x" * (2 * MIB)
    at_c.records.clear()
    await given_back(link)
    assert shared.in_use() == 0
    await peers.close()


async def test_where_there_is_no_room_buffers_go_through_the_socket(directory: Path) -> None:
    network = LocalNetwork(directory, 8 * MIB)
    peers = Peers(network)
    link, _, inbox = await connected(peers)
    for number in range(8):
        link.send(Record(b"%d" % number, peers.made[0].stage([bytes([number]) * (5 * MIB)])))
    await inbox.until_count(9)
    for number, (_, record) in enumerate(inbox.records[1:]):
        assert record.buffers[0][0] == record.buffers[0][-1] == number
    await peers.close()
    network.close()


@pytest.mark.parametrize("ender", [0, 1])
async def test_memory_of_a_link_that_has_ended_is_not_used_again(
    shared: LocalNetwork, ender: int
) -> None:
    peers = Peers(shared)
    link, _, inbox = await connected(peers)
    ends = [link, inbox.records[0][0]]
    staged = peers.made[0].stage([b"x" * MIB])
    for _ in range(100):
        link.send(Record(b"h", staged))
    await inbox.until_count(50)
    got = inbox.records[1][1].buffers[0]
    ends[ender].drop()
    del staged
    await given_back(link)
    peers.made[0].stage([b"y" * MIB])
    assert bytes(got) == b"x" * MIB
    del got
    inbox.records.clear()
    assert shared.in_use() == 0
    await peers.close()


# what comes in from others


class Stranger:
    """A plain socket at one end of a connection."""

    def __init__(self, path: Path | None = None) -> None:
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.setblocking(False)
        if path is not None:
            self.socket.connect(str(path))

    async def say(self, kind: int, *texts: bytes) -> None:
        parts = frames.encode_batch([Record(text) for text in texts], kind)
        await self.write(b"".join(encode(parts, frozenset(), 0)))

    async def write(self, data: bytes) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def read(self, most: int = 65536) -> bytes:
        async with asyncio.timeout(5):
            return await asyncio.get_running_loop().sock_recv(self.socket, most)


@pytest.fixture
def stranger(directory: Path, peers: Peers) -> Iterator[type[Stranger]]:
    made: list[Stranger] = []

    def make(path: Path | None = None) -> Stranger:
        made.append(Stranger(path))
        return made[-1]

    yield make  # type: ignore[misc]
    for one in made:
        one.socket.close()


def message(kind: int) -> bytes:
    return b"".join(encode(frames.encode_batch([Record(b"x")], kind), frozenset(), 0))


HELLO = (b"s.1", b"b.1", b"1")
GOOD = message(frames.DATA)


@pytest.mark.parametrize(
    ("hello", "data", "phrase"),
    [
        (None, b"GET / HTTP/1.1\r\n\r\n", "oversized header"),
        (None, GOOD, "no hello"),
        (None, b"\x05\0\0\0" + bytes(8) + b"hello", "magic"),
        ((b"s.1", b"other.1", b"1"), b"", "wrong peer"),
        ((b"s.1", b"b.1", b"9"), b"", "malformed handshake"),
        ((b"s.1", b"b.1"), b"", "malformed handshake"),
        ((b"\xff", b"b.1", b"1"), b"", "malformed handshake"),
        (HELLO, bytes(12), "truncated"),
        (HELLO, b"\xff" * 12, "oversized header"),
        (HELLO, b"".join(encode([b"h", bytes(20)], frozenset({1}), 0)), "malformed handle"),
        (HELLO, b"".join(encode([GOOD[12:], bytes(20)], frozenset({1}), 3)), "descriptors"),
        (HELLO, message(frames.RELEASED), "malformed release"),
        (HELLO, message(frames.HELLO), "unexpected message"),
    ],
)
async def test_garbage_ends_its_own_link_only_and_is_counted(
    peers: Peers, directory: Path, stranger, hello, data: bytes, phrase: str
) -> None:
    friend, _, inbox = await connected(peers)
    before = list_open_sockets()
    one = stranger(directory / "b.1.u")
    if hello is not None:
        await one.say(frames.HELLO, *hello)
    await one.write(data)
    while await one.read():
        pass
    assert read_counts(peers.made[1]).rejected == {phrase: 1}
    friend.send(Record(b"still fine"))
    await inbox.until_count(2)
    assert len(inbox.lost) == (1 if hello == HELLO else 0)
    assert len(list_open_sockets() - before) == 1


async def test_whoever_does_not_say_who_he_is_is_turned_away(
    peers: Peers, directory: Path, stranger
) -> None:
    b, inbox = await peers.start("b.1")
    silent = stranger(directory / "b.1.u")
    gone = stranger(directory / "b.1.u")
    gone.socket.close()
    while await silent.read():
        pass
    assert read_counts(b).rejected == {"no hello": 1}
    assert inbox.lost == []


async def test_a_peer_that_comes_again_has_a_link_beside_the_dying_one(
    peers: Peers, directory: Path, stranger
) -> None:
    b, inbox = await peers.start("b.1")
    first = stranger(directory / "b.1.u")
    second = stranger(directory / "b.1.u")
    for one in (first, second):
        await one.say(frames.HELLO, *HELLO)
        await one.write(GOOD)
    first.socket.close()
    await inbox.until(lambda: inbox.lost)
    await inbox.until_count(2)
    assert [reason for _, reason in inbox.lost] == ["connection lost"]
    assert read_counts(b).links == 1


@pytest.mark.parametrize(
    ("answer", "reason"),
    [
        (None, "connection lost"),
        ((frames.WELCOME, b"b.1"), "unexpected message"),
        ((frames.BYE, b"wrong peer (b.1 was wanted)"), "wrong peer"),
    ],
)
async def test_what_a_listener_may_do_to_a_dialler(
    peers: Peers, directory: Path, stranger, answer, reason: str
) -> None:
    a, inbox = await peers.start("a.1")
    listener = stranger()
    listener.socket.bind(str(directory / "b.1.u"))
    listener.socket.listen()
    link = a.connect("b.1", f"ipc://{directory}/b.1")
    link.send(Record(b"x"))
    met = stranger()
    met.socket.close()
    met.socket, _ = await asyncio.get_running_loop().sock_accept(listener.socket)
    assert b"a.1" in await met.read()
    if answer is not None:
        await met.say(*answer)
    if answer is None:
        met.socket.close()
    await inbox.until(lambda: inbox.lost)
    assert reason in inbox.lost[0][1]
    assert link.count_queued_bytes() == 0


async def test_a_slow_reader_costs_its_sender_what_was_sent_and_nothing_is_lost(
    peers: Peers, directory: Path, stranger
) -> None:
    answered: list[Link] = []

    def answer(link: Link, record: Record) -> None:
        answered.append(link)

    b, _ = await peers.start("b.1", answer)
    slow = stranger(directory / "b.1.u")
    await slow.say(frames.HELLO, *HELLO)
    await slow.write(GOOD)
    async with asyncio.timeout(5):
        while not answered:  # noqa: ASYNC110
            await asyncio.sleep(0)
    piece = os.urandom(MIB)
    for number in range(64):
        answered[0].send(Record(b"%d" % number, [piece]))
        answered[0].send(Record(b"small"))
    await asyncio.sleep(0)
    assert 62 * MIB < answered[0].count_queued_bytes() <= 64 * (MIB + 10)
    decoder = StreamDecoder(make_scratch(), frames.LIMITS)
    headers = []
    while len(headers) < 128:
        room = decoder.get_buffer()
        data = await slow.read(len(room))
        assert data
        room[: len(data)] = data
        for parts in decoder.parse_messages(len(data)):
            for record in frames.decode_batch(parts).records:
                headers.append(record.header)
                assert all(buffer == piece for buffer in record.buffers)
    assert headers == [name for number in range(64) for name in (b"%d" % number, b"small")]
    assert answered[0].count_queued_bytes() == 0
    assert read_counts(b).records_out == 128


async def test_a_closed_link_waits_for_a_slow_reader_no_longer_than_the_linger_time(
    directory: Path, stranger
) -> None:
    settings = SocketSettings(linger_s=0.2)
    b = UnixTransport("b.1", Address("ipc", f"{directory}/b.1"), settings=settings)
    inbox = Inbox()
    await b.start(inbox)
    slow = stranger(directory / "b.1.u")
    await slow.say(frames.HELLO, *HELLO)
    await slow.write(GOOD)
    await inbox.until_count(1)
    link = inbox.records[0][0]
    link.send(Record(b"large", [bytes(4 * MIB)]))
    link.close()
    await asyncio.sleep(0.05)
    assert (read_counts(b).links, link.count_queued_bytes() > 3 * MIB) == (1, True)
    for _ in range(8):  # The link waits in steps too, so a stall delays both alike.
        await asyncio.sleep(0.05)
    assert (read_counts(b).links, link.count_queued_bytes()) == (0, 0)
    assert inbox.lost == []
    await b.close()


# records of other threads


async def test_records_of_threads_go_between_those_of_the_loop_and_never_into_them(
    peers: Peers,
) -> None:
    link, _, at_b = await connected(peers)
    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    sent = [0, 0]

    def talk(who: int) -> None:
        for number in range(2000):
            sent[who] += link.send_now(Record(b"%d %d" % (who, number)))

    threads = [asyncio.to_thread(talk, who) for who in range(2)]
    talking = asyncio.gather(*threads)
    large = 0
    while not talking.done():
        link.send(Record(b"large", [bytes([large % 256]) * 100_000]))
        large += 1
        for _ in range(200):  # as one message, which the socket may take in parts
            link.send(Record(b"many" * 250))
        await asyncio.sleep(0)
    await talking
    sys.setswitchinterval(usual)
    await at_b.until_count(1 + 201 * large + sum(sent))
    records = [record for _, record in at_b.records[1:]]
    assert [r.buffers[0][0] for r in records if r.buffers] == [n % 256 for n in range(large)]
    assert all(len(set(bytes(r.buffers[0]))) == 1 for r in records if r.buffers)
    assert sum(record.header == b"many" * 250 for record in records) == 200 * large
    small = [
        tuple(map(int, r.header.split())) for r in records if len(r.header) < 20 and not r.buffers
    ]
    for who in range(2):
        numbers = [number for writer, number in small if writer == who]
        assert numbers == sorted(numbers)
        assert len(numbers) == sent[who]
    assert await asyncio.to_thread(link.send_now, Record(b"nothing else is on its way"))
    link.close()
    assert not link.send_now(Record(b"late"))


async def test_no_record_of_a_thread_gets_into_what_the_socket_has_taken_half_of(
    peers: Peers,
) -> None:
    link, _, at_b = await connected(peers)
    pipe = link.connection
    said = []
    keep = pipe._add_to_backlog
    send = pipe._send
    thread = threading.Thread(target=lambda: said.append(link.send_now(Record(b"thread"))))

    def send_half(data: bytes, flags: int) -> int:
        pipe._send = send
        return int(send(data[: len(data) // 2], flags))

    def keep_late(*what: Any) -> None:
        thread.start()
        until = time.monotonic() + 0.2
        while thread.is_alive() and time.monotonic() < until:
            pass  # the loop must not block, but threads run
        pipe._add_to_backlog = keep
        keep(*what)

    pipe._send = send_half
    pipe._add_to_backlog = keep_late
    await asyncio.sleep(0.001)
    link.send(Record(b"in two parts"))
    await at_b.until_count(2)
    await asyncio.to_thread(thread.join)
    # On a busy machine the thread comes when all has left: then its record follows.
    await at_b.until_count(2 + sum(said))
    assert at_b.headers == [b"hello", b"in two parts", b"thread"][: 2 + sum(said)]
