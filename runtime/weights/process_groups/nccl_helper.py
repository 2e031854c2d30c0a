"""Run a sender's NCCL helper: the child process that owns its NCCL communicators.

`helper_backend.py` says why it exists. Each side group has a connection to the sender, and two
threads: one carries out the requests, and the other aborts NCCL when the connection is shut.
"""

from __future__ import annotations

import math
import mmap
import os
import select
import signal
import socket
from contextlib import suppress

import torch
from torch.distributed import HashStore  # type: ignore[attr-defined]

from runtime.base.concurrency.threads import start_daemon
from runtime.processes.spawn import WARNING_SIGNALS
from runtime.transport.staging import MemoryPin
from runtime.weights.process_groups.group_backend import TensorMessage
from runtime.weights.process_groups.helper_messages import (
    Connect,
    HelperAnswer,
    HelperConnection,
    SendRound,
    UseMemory,
    receive_descriptor,
)
from runtime.weights.process_groups.nccl_backend import UNIQUE_ID_KEY, NcclBackend


def main(lifeline_descriptor: int, gpu: str) -> None:
    """Serve the connections that the sender hands over, until the sender has ended."""
    # Ignore the stop signals, since a sender that is asked to stop may still serve its last version
    # through this process.
    for number in (signal.SIGINT, signal.SIGTERM, *WARNING_SIGNALS):
        signal.signal(number, signal.SIG_IGN)
    # Unblock all signals. This process has inherited the mask of the thread that started it, which
    # blocks all but those of a crash, such as SIGSEGV.
    signal.pthread_sigmask(signal.SIG_SETMASK, [])

    lifeline = socket.socket(fileno=lifeline_descriptor)
    start_daemon("runtime-nccl-helper-start", _start_nccl, gpu, lifeline)
    with suppress(OSError):
        while True:
            end = socket.socket(fileno=receive_descriptor(lifeline))
            start_daemon("runtime-nccl-helper-group", _HelperGroup(HelperConnection(end)).run)
    # Skip Python's normal exit, which would crash or hang while other threads are inside NCCL.
    os._exit(0)


def _start_nccl(gpu: str, lifeline: socket.socket) -> None:
    """Have CUDA and NCCL start in a group of one, and then tell the sender.

    That can take a minute, which must not count against the time limit of the first real group.
    """
    # Ignore a failure, since the first real group will meet it too, and will report it.
    with suppress(RuntimeError):
        device = _find_gpu(gpu)
        torch.cuda.set_device(device)
        backend = NcclBackend(HashStore(), 0, 1, math.inf, device)
        try:
            backend.connect()
        finally:
            backend.destroy()
    with suppress(OSError):
        lifeline.send(b"started")


def _find_gpu(uuid: str) -> torch.device:
    for index in range(torch.cuda.device_count()):
        if str(torch.cuda.get_device_properties(index).uuid) == uuid:
            return torch.device("cuda", index)
    raise RuntimeError("the sender's CUDA_VISIBLE_DEVICES no longer has its GPU")


class _HelperGroup:
    """The sender's end of one side group."""

    def __init__(self, connection: HelperConnection) -> None:
        self._connection = connection
        self._backend: NcclBackend | None = None
        self._device = torch.device("cuda")
        self._pin = MemoryPin("weight transfers")
        self._host_bytes = torch.empty(0, dtype=torch.uint8)
        self._gpu_bytes = self._host_bytes

    def run(self) -> None:
        """Carry out the sender's requests until one fails, or the connection is shut."""
        aborter = start_daemon("runtime-nccl-helper-abort", self._abort_when_shut)
        try:
            while True:
                self._serve_next_request()
        except Exception as error:  # noqa: BLE001 - the sender is told, and other groups go on
            with suppress(OSError):
                self._connection.send(HelperAnswer(failure=str(error) or repr(error)))

        # Wait for the aborting thread. It ends when the sender, having learnt of the failure, shuts
        # the connection.
        aborter.join()
        if self._backend is not None:
            self._backend.destroy()
        self._pin.release()
        self._connection.close()

    def _serve_next_request(self) -> None:
        match self._connection.receive():
            case Connect() as request:
                self._connect(request)
                self._connection.send(HelperAnswer())
            case UseMemory(size_bytes):
                self._map_memory(size_bytes)
            case SendRound() as request:
                self._send_round(request)
                self._connection.send(HelperAnswer())

    def _connect(self, request: Connect) -> None:
        self._device = _find_gpu(request.gpu)
        torch.cuda.set_device(self._device)
        store = HashStore()
        store.set(UNIQUE_ID_KEY, request.unique_id)  # type: ignore[arg-type]
        self._backend = NcclBackend(
            store,
            request.rank,
            request.size,
            request.timeout_s,
            self._device,
            request.worker_address,
        )
        self._backend.connect()

    def _map_memory(self, size_bytes: int) -> None:
        self._pin.release()
        descriptor = receive_descriptor(self._connection.socket)
        try:
            memory = memoryview(mmap.mmap(descriptor, size_bytes))
        finally:
            os.close(descriptor)
        self._pin = MemoryPin("weight transfers")
        self._pin.try_once(memory, self._device)
        self._host_bytes = torch.frombuffer(memory, dtype=torch.uint8)
        self._gpu_bytes = torch.empty(size_bytes, dtype=torch.uint8, device=self._device)

    def _send_round(self, request: SendRound) -> None:
        assert self._backend is not None
        total_bytes = sum(request.sizes)
        gpu_bytes = self._gpu_bytes[:total_bytes]
        gpu_bytes.copy_(self._host_bytes[:total_bytes])
        copied = torch.cuda.current_stream(self._device).record_event()

        parts = gpu_bytes.split_with_sizes(request.sizes)
        messages = [
            TensorMessage(rank, part, is_send=True)
            for rank, part in zip(request.ranks, parts, strict=True)
        ]
        for posted in self._backend.post(messages, copied):
            self._backend.wait(posted)

    def _abort_when_shut(self) -> None:
        poller = select.poll()
        poller.register(self._connection.socket, select.POLLRDHUP)
        poller.poll()
        if self._backend is not None:
            with suppress(RuntimeError):
                self._backend.abort()
