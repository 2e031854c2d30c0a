"""Stripes carry large records beside a link, and the link does without those that do not come."""

import asyncio
import gc
import os
import random
import socket
import sys
import threading
from contextlib import suppress
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.ciphers import aead
from hypothesis import given
from hypothesis import strategies as st

from runtime.base import limits
from runtime.errors import WireError
from runtime.transport import memory, transfers, zmq_engine
from runtime.transport.address import parse
from runtime.transport.base import CONNECTION_LOST, Record, TrafficClass
from runtime.transport.memory import NO_MEMORY, make_no_memory_error
from runtime.transport.settings import SocketSettings
from runtime.transport.stripes import link_stripes, messages
from runtime.transport.stripes.port import StripePort
from runtime.transport.stripes.stripe import GREETING_BYTES, Stripe
from runtime.transport.stripes.stripe_set import StripeSet
from runtime.transport.zmq_transport import ZmqTransport, generate_keys
from runtime.wire import frames
from tests.support.transport_contract import Inbox
from tests.support.transport_counts import read_counts

PIECE = 4096
SETTINGS = SocketSettings(security=generate_keys(), split_bytes=PIECE, piece_bytes=PIECE)
SHAPES = [[5 * PIECE + 3, 10, PIECE], [], [PIECE], [100], [700] * 50, [0, 40 * PIECE, 0], []]
BEYOND_THE_KERNELS_BUFFERS = 48 << 20

both_directions = pytest.mark.parametrize("sender", ["dialler", "listener"])


async def until(condition):
    async with asyncio.timeout(20):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


def count_threads():
    return sum(thread.name == "runtime-stripe" for thread in threading.enumerate())


class End:
    def __init__(self, peer, address, settings):
        self.transport = ZmqTransport(peer, address, settings)
        self.inbox = Inbox()
        self.link = None

    def has_ready_stripes(self):
        stripes = self.link.stripes
        return stripes is not None and stripes._is_receiver_ready and stripes._sending.is_up

    def has_no_stripes(self):
        return self.transport._hub.stripes.set_count == 0


class Pair:
    """The two ends of a link on loopback. `sender` and `receiver` are set by `open`."""

    def __init__(self):
        self._ends = []

    async def open(self, sender="dialler", host="127.0.0.1", traffic=TrafficClass.RPC, **changes):
        settings = replace(SETTINGS, **changes)
        dialler = await self.start("a.1", f"tcp://{host}:0", replace(settings, ports=None))
        listener = await self.start("b.1", f"tcp://{host}:0", settings)
        dialler.link = dialler.transport.connect("b.1", listener.transport.address, traffic)
        dialler.link.send(Record(b"hello"))
        await listener.inbox.until_count(1)
        listener.link, _ = listener.inbox.records.pop()
        self.listener = listener
        self.sender = dialler if sender == "dialler" else listener
        self.receiver = listener if sender == "dialler" else dialler

    async def start(self, peer, address, settings):
        end = End(peer, address, settings)
        self._ends.append(end)
        await end.transport.start(end.inbox)
        return end

    async def open_stripes(self):
        await self.check_delivery([[PIECE]])
        await until(self.sender.has_ready_stripes)

    def send(self, shapes):
        data = random.Random(0)
        records = [
            Record(b"%d" % number, [data.randbytes(size) for size in sizes])
            for number, sizes in enumerate(shapes)
        ]
        for record in records:
            self.sender.link.send(record)
        return records

    async def take(self, count):
        inbox = self.receiver.inbox
        await inbox.until_count(count, 20)
        taken = [Record(each.header, list(map(bytes, each.buffers))) for _, each in inbox.records]
        inbox.records.clear()
        return taken

    async def check_delivery(self, shapes=SHAPES):
        """Send records of these shapes, and return how many of their bytes ZeroMQ has carried."""
        before = read_counts(self.receiver.transport).bytes_in
        records = self.send(shapes)
        assert await self.take(len(records)) == records
        assert self.sender.inbox.lost == []
        return read_counts(self.receiver.transport).bytes_in - before

    async def close(self):
        await asyncio.gather(*[end.transport.close(0.2) for end in self._ends])


@pytest.fixture
async def pair():
    made = Pair()
    yield made
    await made.close()


@pytest.fixture
def offers(monkeypatch):
    """The offers that have reached a dialler, each with a function that dials it. None is yet."""
    held = []
    dial = StripeSet.dial

    def hold(stripe_set, host, offer):
        held.append((offer, lambda: dial(stripe_set, host, offer)))

    monkeypatch.setattr(StripeSet, "dial", hold)
    return held


@pytest.fixture
def gate(monkeypatch):
    """An event for which the receiving threads wait before they read."""
    event = threading.Event()
    event.set()
    read = Stripe._read

    def wait_and_read(stripe, target):
        event.wait()
        return read(stripe, target)

    monkeypatch.setattr(Stripe, "_read", wait_and_read)
    yield event
    event.set()


# -- carrying records -------------------------------------------------------------------------


@both_directions
@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_large_records_take_the_stripes_and_keep_their_order(pair, sender, host):
    await pair.open(sender, host)
    await pair.open_stripes()
    assert await pair.check_delivery() < PIECE
    assert count_threads() == 2 * SETTINGS.stripes


@both_directions
async def test_the_first_large_records_of_a_link_take_the_stripes(pair, sender):
    await pair.open(sender, stripe_wait_s=600, stripe_idle_s=0.2)
    for _ in range(2):
        assert await pair.check_delivery() < PIECE
        await until(pair.sender.has_no_stripes)


async def test_neither_small_records_nor_a_closing_link_wait_for_stripes(pair, offers):
    await pair.open(stripe_wait_s=600, connect_s=600)
    records = pair.send([[9 * PIECE]])
    pair.sender.link.send(Record(b"unordered"), ordered=False)
    assert await pair.take(1) == [Record(b"unordered", [])]
    pair.sender.link.close()
    assert await pair.take(1) == records


async def test_stripes_allocate_no_buffers_and_share_their_scratch_memory(pair, monkeypatch):
    threads = set()

    def allocate(size):
        threads.add(threading.current_thread())
        return memory.allocate_unfilled(size)

    monkeypatch.setattr(transfers, "allocate_unfilled", allocate)
    await pair.open(stripe_wait_s=600)
    for number in range(3):
        settings = replace(SETTINGS, stripe_wait_s=600)
        pair.sender = await pair.start(f"c{number}.1", "tcp://127.0.0.1:0", settings)
        pair.sender.link = pair.sender.transport.connect("b.1", pair.listener.transport.address)
        assert await pair.check_delivery() < PIECE
    assert threads == {threading.current_thread()}
    assert 0 < len(pair.receiver.transport._hub.stripes.scratch_pool._idle) <= SETTINGS.stripes


@both_directions
async def test_stripes_take_over_a_transfer_that_has_begun_on_the_link(pair, sender):
    await pair.open(sender)
    await pair.open_stripes()
    send_queue = pair.sender.link.send_queue
    stripe = send_queue.stripe
    send_queue.stripe = lambda transfer: (
        stripe(transfer) if transfer.remaining_bytes < 30 * PIECE else None
    )
    assert 10 * PIECE < await pair.check_delivery([[40 * PIECE + 1, 5, 5]]) < 12 * PIECE


async def test_both_ends_may_begin_to_send_at_the_same_moment(pair):
    await pair.open()
    ends = (pair.sender, pair.receiver)
    buffers = [os.urandom(100 * PIECE)]
    for count in (1, 2):
        for end in ends:
            end.link.send(Record(b"large", buffers))
        for end in ends:
            await end.inbox.until_count(count)
            await until(end.has_ready_stripes)
    assert [record.buffers for end in ends for _, record in end.inbox.records] == [buffers] * 4


async def test_only_unordered_records_pass_a_transfer(pair, gate):
    await pair.open()
    await pair.open_stripes()
    gate.clear()
    pair.sender.link.send(Record(b"large", [bytes(9 * PIECE)]))
    pair.sender.link.send(Record(b"ordered"))
    pair.sender.link.send(Record(b"unordered"), ordered=False)
    await pair.receiver.inbox.until_count(1)
    gate.set()
    await pair.receiver.inbox.until_count(3)
    assert pair.receiver.inbox.headers == [b"unordered", b"large", b"ordered"]


async def test_only_the_threads_of_stripes_lower_their_priority(pair):
    own_niceness = os.nice(0)
    await pair.open()
    await pair.open_stripes()
    threads = [thread for thread in threading.enumerate() if thread.name == "runtime-stripe"]
    nicenesses = {os.getpriority(os.PRIO_PROCESS, thread.native_id) for thread in threads}
    assert nicenesses == {min(own_niceness + 6, 19)}
    assert os.nice(0) == own_niceness


async def test_control_links_and_small_records_start_no_thread(pair):
    await pair.open(traffic=TrafficClass.CONTROL)
    await pair.check_delivery()
    pair.sender.link = pair.sender.transport.connect("b.1", pair.listener.transport.address)
    await pair.check_delivery([[PIECE - 1], []])
    assert pair.sender.has_no_stripes()
    assert pair.receiver.has_no_stripes()


async def test_a_process_with_many_peers_has_one_stripe_for_most(pair, monkeypatch):
    monkeypatch.setattr(link_stripes, "_MAX_WIDE_SETS", 2)
    await pair.open()
    for number in range(5):
        pair.sender = await pair.start(f"c{number}.1", "tcp://127.0.0.1:0", SETTINGS)
        pair.sender.link = pair.sender.transport.connect("b.1", pair.listener.transport.address)
        await pair.open_stripes()
    assert count_threads() == 2 * (2 * SETTINGS.stripes + 3)
    assert await pair.check_delivery() < PIECE


@both_directions
async def test_idle_stripes_go_away_and_come_back(pair, sender):
    await pair.open(sender, stripe_idle_s=0.02)
    for _ in range(3):
        await pair.check_delivery()
        await until(pair.sender.has_no_stripes)
        await until(pair.receiver.has_no_stripes)
        await until(lambda: count_threads() == 0)
    assert pair.sender.link.stripes._next_try_at <= asyncio.get_running_loop().time()


async def test_idle_stripes_end_though_a_forked_child_has_their_sockets(pair):
    await pair.open()
    await pair.open_stripes()
    stripes = pair.sender.link.stripes
    stripe, *_ = stripes._sending._stripes.values()
    await until(lambda: pair.sender.link.count_queued_bytes() == 0)
    with stripe._connection.dup() as inherited:
        stripes._idle_check.cancel()
        stripes._close_if_idle(stripes._sending, stripes._sending.given_bytes)
        await until(lambda: count_threads() == 0)
        with pytest.raises(BrokenPipeError):
            os.write(inherited.fileno(), b"x")


# -- doing without stripes --------------------------------------------------------------------


async def assert_link_does_without(pair, monkeypatch):
    """Check that records arrive, that the try is given up, and that no other one follows."""
    await pair.check_delivery()
    await until(pair.sender.has_no_stripes)
    await until(pair.receiver.has_no_stripes)
    await until(lambda: count_threads() == 0)
    with monkeypatch.context() as patch:
        patch.delattr(StripeSet, "__init__")
        assert await pair.check_delivery() > 50 * PIECE


@both_directions
async def test_the_last_free_port_of_a_range_is_not_taken(pair, sender, monkeypatch):
    await pair.open(sender)
    own_port = parse(pair.listener.transport.address).port
    port = pair.listener.transport._hub.stripes.port
    port._settings = replace(SETTINGS, ports=(own_port, own_port + 1))
    await assert_link_does_without(pair, monkeypatch)


async def test_the_port_lies_in_the_range_and_is_open_only_for_a_moment(pair, offers):
    await pair.open(ports=(21000, 21999))
    await pair.check_delivery()
    await until(lambda: offers)
    [(offer, dial)] = offers
    assert 21000 <= offer.port <= 21999
    dial()
    await until(pair.sender.has_ready_stripes)
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", offer.port)


@both_directions
async def test_records_wait_only_briefly_for_connections_that_are_dropped(
    pair, sender, offers, monkeypatch
):
    await pair.open(sender)
    await pair.check_delivery()
    await until(lambda: offers)
    assert not pair.sender.has_no_stripes()
    [stripe_set] = pair.listener.link.stripes._sets.values()
    stripe_set._timeout._run()
    await assert_link_does_without(pair, monkeypatch)


@both_directions
@pytest.mark.parametrize("lack", ["cryptography", "a recent one", "threads", "descriptors"])
async def test_a_process_that_lacks_something_does_without(pair, sender, lack, monkeypatch):
    def refuse_thread(thread):
        raise limits.ThreadLimitError(thread.name)

    await pair.open(sender, stripe_wait_s=600)  # A failure that is known ends the wait.
    if lack == "cryptography":
        monkeypatch.setitem(sys.modules, aead.__name__, None)
    elif lack == "a recent one":
        monkeypatch.setattr(aead, "AESGCM", object)
    elif lack == "threads":
        monkeypatch.setattr(limits, "start_thread", refuse_thread)
    else:
        monkeypatch.setattr(limits, "read_descriptor_budget", lambda: 0)
    await assert_link_does_without(pair, monkeypatch)


async def test_a_link_tries_again_after_a_pause(pair, monkeypatch):
    await pair.open(stripe_retry_s=0.01)
    with monkeypatch.context() as patch:
        patch.setattr(limits, "read_descriptor_budget", lambda: 0)
        await pair.check_delivery([[PIECE]])
        await until(pair.sender.has_no_stripes)
    await asyncio.sleep(0.02)
    await pair.open_stripes()
    assert await pair.check_delivery() < PIECE


# -- strangers and changed bytes --------------------------------------------------------------


async def visit(port, greeting, source="127.0.0.1"):
    """Connect as a stranger, and return all that the listener answers."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0))
    writer.write(greeting)
    try:
        with suppress(ConnectionError):
            return await reader.read(100)
        return b""
    finally:
        writer.close()


@both_directions
async def test_strangers_who_come_first_get_nothing_and_delay_nobody(pair, sender, offers):
    await pair.open(sender, accept_from=("127.0.0.1",), connect_s=30)
    await pair.check_delivery()
    await until(lambda: offers)
    [(offer, dial)] = offers
    secret = offer.secrets[0]
    silent = [await asyncio.open_connection("127.0.0.1", offer.port) for _ in range(20)]
    for greeting in (b"x", bytes(GREETING_BYTES), secret[:-17], secret[16:], bytes(1 << 20)):
        assert await visit(offer.port, greeting) == b""
    assert await visit(offer.port, secret[:GREETING_BYTES], source="127.0.0.2") == b""
    assert count_threads() == 0

    dial()
    await until(pair.sender.has_ready_stripes)
    assert await pair.check_delivery() < PIECE
    for _, writer in silent:
        writer.close()


@both_directions
async def test_one_who_repeats_an_overheard_greeting_first_costs_only_the_stripes(
    pair, sender, offers, monkeypatch
):
    await pair.open(sender)
    await pair.check_delivery()
    await until(lambda: offers)
    [(offer, dial)] = offers
    await visit(offer.port, offer.secrets[0][:GREETING_BYTES])
    dial()
    await assert_link_does_without(pair, monkeypatch)


@both_directions
async def test_a_dialler_takes_no_listener_that_lacks_the_secret(pair, sender, monkeypatch):
    def answer_wrongly(reader, writer):
        writer.write(bytes(GREETING_BYTES))
        writer.close()

    expect = StripePort.expect
    async with await asyncio.start_server(answer_wrongly, "127.0.0.1") as impostor:
        _, port = impostor.sockets[0].getsockname()
        monkeypatch.setattr(StripePort, "expect", lambda *args: expect(*args) and port)
        await pair.open(sender)
        await assert_link_does_without(pair, monkeypatch)


@both_directions
@pytest.mark.parametrize("fault", ["a changed bit", "an earlier piece"])
async def test_a_piece_that_is_not_genuine_ends_only_its_link(pair, sender, fault, monkeypatch):
    await pair.open(sender, stripes=1)
    await pair.open_stripes()
    seen = []
    read = Stripe._read

    def read_wrongly(stripe, target):
        ciphertext = read(stripe, target)
        seen.append(bytes(ciphertext))
        if len(seen) == 3 and fault == "a changed bit":
            ciphertext[7] ^= 1
        elif len(seen) == 3:
            ciphertext[:] = seen[0]
        return ciphertext

    monkeypatch.setattr(Stripe, "_read", read_wrongly)
    pair.send([[9 * PIECE], []])
    for end in (pair.sender, pair.receiver):
        await until(lambda end=end: end.inbox.lost)
        end.inbox.lost.clear()
    assert pair.receiver.inbox.records == []
    assert read_counts(pair.receiver.transport).rejected == {"changed piece": 1}

    receiver = pair.receiver.transport
    await until(lambda: read_counts(receiver).links == 0)
    pair.sender.link = pair.sender.transport.connect(
        receiver.peer, receiver.address, TrafficClass.CONTROL
    )
    await pair.check_delivery()


async def test_equal_pieces_never_look_alike_on_the_network(pair, monkeypatch):
    await pair.open()
    await pair.open_stripes()
    seen = []
    read = Stripe._read

    def read_and_note(stripe, target):
        ciphertext = read(stripe, target)
        seen.append(bytes(ciphertext[:16]))
        return ciphertext

    monkeypatch.setattr(Stripe, "_read", read_and_note)
    for _ in range(3):
        pair.sender.link.send(Record(b"zeros", [bytes(10 * PIECE)]))
    await pair.receiver.inbox.until_count(3)
    assert len({bytes(16), *seen}) == 31


@given(st.binary(max_size=40), st.integers(0, 80), st.integers(0, 255))
def test_of_a_garbled_message_nothing_comes_but_a_wire_error(noise, place, byte):
    garbled = bytearray(messages.encode(messages.CarryRest(b"id", bytes(messages.KEY_BYTES))))
    garbled[place % len(garbled)] = byte
    for data in (noise, bytes(garbled)):
        with suppress(WireError):
            assert isinstance(messages.decode(data), messages.StripesMessage)


async def test_a_transfer_by_stripes_that_do_not_exist_ends_the_link(pair):
    await pair.open()
    carry = messages.CarryRest(b"id", bytes(messages.KEY_BYTES))
    pair.sender.link.send_stripes_message(messages.encode(carry))
    await until(lambda: pair.sender.inbox.lost)
    assert read_counts(pair.receiver.transport).rejected == {"unexpected message": 1}


# -- the end of a link ------------------------------------------------------------------------


@both_directions
async def test_the_end_of_a_closed_link_waits_for_its_stripes(pair, sender, gate):
    await pair.open(sender, linger_s=30)
    await pair.open_stripes()
    gate.clear()
    records = pair.send(SHAPES)
    pair.sender.link.close()
    await until(lambda: pair.receiver.link.unread_bye)
    assert pair.receiver.inbox.lost == []
    gate.set()
    assert await pair.take(len(records)) == records
    await until(lambda: read_counts(pair.sender.transport).links == 0)
    assert [reason for _, reason in pair.receiver.inbox.lost] == ["closed by the peer"]


@both_directions
async def test_what_a_dead_peer_has_sent_is_still_delivered(pair, sender, gate):
    await pair.open(sender)
    await pair.open_stripes()
    gate.clear()
    records = pair.send([[8 * PIECE], []])
    await until(lambda: pair.sender.link.count_queued_bytes() == 0)
    pair.sender.transport._closed = True
    await pair.sender.transport._shut_down(5.0)
    await until(lambda: pair.receiver.link.draining)
    gate.set()
    assert await pair.take(2) == records
    await until(lambda: pair.receiver.inbox.lost)


@both_directions
async def test_a_lost_connection_does_not_wait_for_pieces_that_never_come(
    pair, sender, monkeypatch
):
    await pair.open(sender)
    await pair.open_stripes()
    monkeypatch.setattr(Stripe, "send", lambda stripe, share: None)
    pair.send([[8 * PIECE]])
    await until(lambda: pair.receiver.link.awaits_stripes)
    pair.receiver.link._router.on_connection_lost(pair.receiver.link, CONNECTION_LOST)
    await until(lambda: pair.receiver.inbox.lost)
    assert pair.receiver.inbox.records == []


@both_directions
async def test_a_stripe_that_is_cut_ends_the_link_at_both_ends(pair, sender):
    await pair.open(sender)
    await pair.open_stripes()
    stripe, *_ = pair.sender.link.stripes._sending._stripes.values()
    stripe._connection.shutdown(socket.SHUT_RDWR)
    pair.send([[9 * PIECE], []])
    for end in (pair.sender, pair.receiver):
        await until(lambda end=end: end.inbox.lost)
        assert [reason for _, reason in end.inbox.lost] == [CONNECTION_LOST]
    assert pair.receiver.inbox.records == []


@both_directions
async def test_closing_ends_when_the_stripes_of_the_peer_take_nothing(pair, sender, gate):
    await pair.open(sender, piece_bytes=1 << 20)
    await pair.open_stripes()
    gate.clear()
    pair.sender.link.send(Record(b"large", [bytes(BEYOND_THE_KERNELS_BUFFERS)]))
    assert pair.sender.link.count_queued_bytes() > 0
    await pair.sender.transport.close(0.1)
    gate.set()
    await until(lambda: pair.receiver.inbox.lost)
    assert pair.receiver.inbox.records == []


@both_directions
async def test_the_sender_learns_why_its_record_was_refused(pair, sender, monkeypatch):
    def refuse(size):
        raise make_no_memory_error(size, MemoryError())

    await pair.open(sender, piece_bytes=1 << 20)
    await pair.open_stripes()
    router = pair.receiver.link._router
    byes = []
    monkeypatch.setattr(router, "_insist_on_bye", lambda *bye: byes.append(bye))
    monkeypatch.setattr(router.socket.__class__, "disconnect", lambda *args: None)
    monkeypatch.setattr(transfers, "allocate", refuse)
    monkeypatch.setattr(zmq_engine, "_REASON_TIMEOUT_S", 30)
    stripes = pair.sender.link.stripes
    pair.sender.link.send(Record(b"large", [bytes(BEYOND_THE_KERNELS_BUFFERS)]))
    await until(lambda: stripes._is_closed)  # The stripes break before the BYE comes.
    [(route, reason)] = byes
    router.send_link_message(route, frames.BYE, reason)
    await until(lambda: pair.sender.inbox.lost)
    assert [reason for _, reason in pair.sender.inbox.lost] == [reason]
    assert reason.startswith(NO_MEMORY)


@both_directions
async def test_buffers_for_which_the_heap_has_no_room_are_refused(pair, sender, monkeypatch):
    await pair.open(sender)
    make_bytearray = memory._make_bytearray
    monkeypatch.setattr(memory, "_make_bytearray", lambda *_: make_bytearray(None, 1 << 60))
    pair.send([[9 * PIECE]])
    for end in (pair.sender, pair.receiver):
        await until(lambda end=end: end.inbox.lost)
        [(_, reason)] = end.inbox.lost
        assert NO_MEMORY in reason
        assert "ulimit -v" in reason


@both_directions
async def test_a_record_never_gets_the_pieces_of_a_later_one(pair, sender):
    await pair.open(sender)
    await pair.open_stripes()
    pair.receiver.link.stripes.close()
    pair.sender.link.send(Record(b"by the stripes", [b"a" * PIECE]))
    await until(lambda: not pair.sender.link.send_queue.queued_bytes)
    pair.sender.link.send_queue.stripe = None
    pair.sender.link.send(Record(b"by the link", [b"b" * PIECE]))
    await until(lambda: not pair.sender.link.send_queue.queued_bytes)
    pair.sender.link.close()
    await until(lambda: pair.receiver.inbox.lost)
    assert pair.receiver.inbox.records == []


async def test_a_dialler_hears_of_the_end_though_zeromq_was_full(pair, monkeypatch):
    await pair.open()
    link = pair.listener.link
    with monkeypatch.context() as patch:
        patch.setattr(type(link._router.socket), "begin_message", lambda socket, route: False)
        link._router.reject(link, link.route, WireError("changed piece", "a test"))
    await until(lambda: pair.sender.inbox.lost)
    assert [reason for _, reason in pair.sender.inbox.lost] == ["changed piece: a test"]


@both_directions
async def test_a_lost_link_frees_its_transfers_without_the_garbage_collector(pair, sender, gate):
    def count_transfers():
        return sum(issubclass(type(each), transfers.BufferTransfer) for each in gc.get_objects())

    await pair.open(sender, piece_bytes=1 << 20)
    await pair.open_stripes()
    gate.clear()
    gc.collect()
    gc.disable()
    try:
        for _ in range(3):
            pair.sender.link.send(Record(b"large", [bytes(BEYOND_THE_KERNELS_BUFFERS)]))
        await until(lambda: pair.receiver.link.stripes.arriving_count == 3)
        await pair.sender.transport.close(0)
        gate.set()
        await until(lambda: pair.receiver.inbox.lost and count_threads() == 0)
        await until(lambda: count_transfers() == 0)
    finally:
        gc.enable()
