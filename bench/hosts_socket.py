"""Run a socket's part of `bench.hosts` on one test host.

Each worker has one blocking TCP connection. Arrays are sent from where they are, and received into
new huge pages. A value is a header and a body, and a call is two values: method and argument.

With `--encrypt`, arrays go through AES-GCM, which is the least that an encrypted transfer costs.
"""

from __future__ import annotations

import mmap
import multiprocessing
import pickle
import socket
import struct
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from bench import hosts_work as work
from bench import offline
from bench.timing import MIB

ENCRYPTS = "--encrypt" in sys.argv
FIRST_PORT = 29800 if ENCRYPTS else 29700
HUGE_PAGE_BYTES = 2 * MIB
HEADER = struct.Struct("?Q")
"""Whether the body is an array or a pickle, and its size."""

PIECE_BYTES = MIB // 4
"""A piece stays in the processor's cache between its encryption and the socket."""
TAG_BYTES = 16
NONCE = bytes(12)


class Encryption(threading.local):
    """A thread's cipher and its room for one piece. The key is no secret: only the cost counts."""

    def __init__(self) -> None:
        self._cipher = AESGCM(bytes(32))
        self._scratch = memoryview(bytearray(PIECE_BYTES + TAG_BYTES))

    def send(self, link: socket.socket, plaintext: memoryview) -> None:
        for start in range(0, len(plaintext), PIECE_BYTES):
            piece = plaintext[start : start + PIECE_BYTES]
            ciphertext = self._scratch[: len(piece) + TAG_BYTES]
            self._cipher.encrypt_into(NONCE, piece, None, ciphertext)
            link.sendall(ciphertext)

    def receive_into(self, link: socket.socket, plaintext: memoryview) -> None:
        for start in range(0, len(plaintext), PIECE_BYTES):
            piece = plaintext[start : start + PIECE_BYTES]
            ciphertext = self._scratch[: len(piece) + TAG_BYTES]
            receive_into(link, ciphertext)
            self._cipher.decrypt_into(NONCE, ciphertext, None, piece)


encryption = Encryption()


def send(link: socket.socket, *values: Any) -> None:
    """Send the values with as few writes as possible. Only the last may be an array."""
    *small_values, last = values
    is_array = isinstance(last, numpy.ndarray)
    pickles = map(pickle.dumps, small_values if is_array else values)
    message = b"".join(HEADER.pack(False, len(body)) + body for body in pickles)
    if is_array:
        link.sendall(message + HEADER.pack(True, last.nbytes))
        send_array = encryption.send if ENCRYPTS else socket.socket.sendall
        send_array(link, last.data)
    else:
        link.sendall(message)


def read_exactly(link: socket.socket, size: int, *, is_encrypted: bool = False) -> Any:
    memory: Any
    if size < HUGE_PAGE_BYTES:
        memory = bytearray(size)
    else:
        memory = mmap.mmap(-1, size, mmap.MAP_PRIVATE)
        memory.madvise(mmap.MADV_HUGEPAGE)
    fill = encryption.receive_into if is_encrypted else receive_into
    fill(link, memoryview(memory))
    return memory


def receive_into(link: socket.socket, rest: memoryview) -> None:
    while rest:
        count = link.recv_into(rest)
        if not count:
            raise EOFError("the other host has closed the connection")
        rest = rest[count:]


def receive(link: socket.socket) -> Any:
    is_array, size = HEADER.unpack(read_exactly(link, HEADER.size))
    body = read_exactly(link, size, is_encrypted=is_array and ENCRYPTS)
    return numpy.frombuffer(body, numpy.uint8) if is_array else pickle.loads(body)


def connect(rank: int) -> socket.socket:
    while True:
        try:
            link = socket.create_connection((work.WORKER_HOST, FIRST_PORT + rank))
        except ConnectionRefusedError:  # The worker does not listen yet.
            time.sleep(0.1)
        else:
            link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            return link


class Caller(work.Caller):
    def __init__(self) -> None:
        self._links = [connect(rank) for rank in range(work.WORKERS)]
        self._threads = [ThreadPoolExecutor(1) for _ in range(work.WORKERS)]

    def call(self, rank: int, method: str, *args: Any) -> Any:
        def exchange() -> Any:
            send(self._links[rank], method, *args)
            return receive(self._links[rank])

        # A small call is made by the thread that waits for it, which saves two thread switches.
        return exchange if method == "echo" else self._threads[rank].submit(exchange).result

    def wait(self, call: Any) -> Any:
        return call()


def serve(rank: int) -> None:
    with socket.create_server((work.WORKER_HOST, FIRST_PORT + rank)) as listener:
        link, _ = listener.accept()
    link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    worker = work.Worker()
    while True:
        handler = getattr(worker, receive(link))
        send(link, handler(receive(link)))


if __name__ == "__main__":
    offline.require_test_host()  # The workers unpickle what anybody sends them.
    if socket.gethostname() == work.CALLER_HOST:
        work.serve_cases(Caller())
    else:
        for worker_rank in range(work.WORKERS):
            multiprocessing.get_context("fork").Process(target=serve, args=(worker_rank,)).start()
