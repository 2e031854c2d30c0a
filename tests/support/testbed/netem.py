"""Delay and lose packets: `python netem.py DELAY_MS JITTER_MS LOSS_PERCENT`.

This does what `tc netem` does, which some kernels are built without. An iptables rule hands packets
to the netfilter queue 0, and this process accepts them late, in order, or drops them.
The constants are those of <linux/netlink.h> and <linux/netfilter/nfnetlink_queue.h>.
"""

import random
import select
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Iterator

NETLINK_NETFILTER = 12
SOL_NETLINK = 270
NETLINK_NO_ENOBUFS = 5
SO_RCVBUFFORCE = 33
NLM_F_REQUEST = 1
NLM_F_ACK = 4

NFQNL_MSG_PACKET = 0x300
NFQNL_MSG_VERDICT = 0x301
NFQNL_MSG_CONFIG = 0x302
NFQNL_MSG_VERDICT_BATCH = 0x303
NFQNL_CFG_CMD_BIND = 1
NFQNL_COPY_META = 1
NFQA_CFG_CMD = 1
NFQA_CFG_PARAMS = 2
NFQA_CFG_QUEUE_MAXLEN = 3
NFQA_CFG_MASK = 4
NFQA_CFG_FLAGS = 5
NFQA_CFG_F_FAIL_OPEN = 1
NFQA_CFG_F_GSO = 4
NFQA_PACKET_HDR = 1
NFQA_VERDICT_HDR = 2
NLA_TYPE_MASK = 0x3FFF
NF_DROP = 0
NF_ACCEPT = 1

MESSAGE_HEADER = struct.Struct("IHHII")  # length, type, flags, sequence number, port
ATTRIBUTE_HEADER = struct.Struct("HH")  # length, type
QUEUE_HEADER = bytes(4)  # any address family, version 0, queue 0


def align(length: int) -> int:
    return length + -length % 4


def pack_attribute(kind: int, value: bytes) -> bytes:
    attribute = ATTRIBUTE_HEADER.pack(ATTRIBUTE_HEADER.size + len(value), kind) + value
    return attribute.ljust(align(len(attribute)), b"\0")


def parse_packet_ids(messages: bytes) -> Iterator[int]:
    while messages:
        length, kind, *_ = MESSAGE_HEADER.unpack_from(messages)
        if kind == NFQNL_MSG_PACKET:
            yield find_packet_id(messages[MESSAGE_HEADER.size + len(QUEUE_HEADER) : length])
        messages = messages[align(length) :]


def find_packet_id(attributes: bytes) -> int:
    while True:
        length, kind = ATTRIBUTE_HEADER.unpack_from(attributes)
        if kind & NLA_TYPE_MASK == NFQA_PACKET_HDR:
            return struct.unpack_from(">I", attributes, ATTRIBUTE_HEADER.size)[0]
        attributes = attributes[align(length) :]


class PacketQueue:
    """The netfilter queue 0 of this network namespace."""

    def __init__(self) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_NETFILTER)
        self._socket.bind((0, 0))
        self._socket.setsockopt(SOL_NETLINK, NETLINK_NO_ENOBUFS, 1)
        self._socket.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 8 << 20)

        bind = struct.pack(">BxH", NFQNL_CFG_CMD_BIND, socket.AF_INET)
        self._configure(pack_attribute(NFQA_CFG_CMD, bind))
        without_payload = struct.pack(">IB", 0, NFQNL_COPY_META)
        self._configure(pack_attribute(NFQA_CFG_PARAMS, without_payload))
        self._configure(pack_attribute(NFQA_CFG_QUEUE_MAXLEN, struct.pack(">I", 100_000)))
        flags = struct.pack(">I", NFQA_CFG_F_FAIL_OPEN | NFQA_CFG_F_GSO)
        self._configure(
            pack_attribute(NFQA_CFG_FLAGS, flags) + pack_attribute(NFQA_CFG_MASK, flags)
        )
        self._socket.setblocking(False)

    def receive(self, timeout: float | None) -> Iterator[int]:
        """Wait up to `timeout` for packets, and yield the ids of all that have arrived."""
        select.select([self._socket], [], [], timeout)
        while True:
            try:
                messages = self._socket.recv(1 << 20)
            except BlockingIOError:
                return
            yield from parse_packet_ids(messages)

    def drop(self, packet: int) -> None:
        verdict = struct.pack(">II", NF_DROP, packet)
        self._send(NFQNL_MSG_VERDICT, pack_attribute(NFQA_VERDICT_HDR, verdict))

    def accept_up_to(self, packet: int) -> None:
        verdict = struct.pack(">II", NF_ACCEPT, packet)
        self._send(NFQNL_MSG_VERDICT_BATCH, pack_attribute(NFQA_VERDICT_HDR, verdict))

    def _configure(self, attributes: bytes) -> None:
        self._send(NFQNL_MSG_CONFIG, attributes, NLM_F_REQUEST | NLM_F_ACK)
        (error,) = struct.unpack_from("i", self._socket.recv(65536), MESSAGE_HEADER.size)
        if error:
            raise OSError(-error, "the kernel refused a setting of the netfilter queue")

    def _send(self, kind: int, attributes: bytes, flags: int = NLM_F_REQUEST) -> None:
        body = QUEUE_HEADER + attributes
        header = MESSAGE_HEADER.pack(MESSAGE_HEADER.size + len(body), kind, flags, 0, 0)
        self._socket.send(header + body)


def main(delay_ms: float, jitter_ms: float, loss_percent: float) -> None:
    queue = PacketQueue()
    # Pairs of the time when a packet is due and its id. Only the oldest is ever looked at, so
    # jitter does not reorder packets.
    held: deque[tuple[float, int]] = deque()
    print("ready", flush=True)
    while True:
        timeout = None
        if held:
            timeout = max(0.0, held[0][0] - time.monotonic())
        for packet in queue.receive(timeout):
            if random.uniform(0, 100) < loss_percent:
                queue.drop(packet)
                continue
            wait_ms = delay_ms + random.uniform(-jitter_ms, jitter_ms)
            held.append((time.monotonic() + wait_ms / 1000, packet))

        newest_due = None
        while held and held[0][0] <= time.monotonic():
            _, newest_due = held.popleft()
        if newest_due is not None:
            queue.accept_up_to(newest_due)


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
