"""Stand for a `ProcessGroupNCCL` that is used directly, with a non-blocking communicator.

It follows torch's ProcessGroupNCCL.cpp and NCCLUtils.cpp. A thread plays the GPU: it runs the
posted batches in their order, over gloo. For the order of streams, a batch reads and writes its
tensors on the communicator's own stream, from when it is posted until somebody has waited for it.
"""

import _thread
import contextlib
import ctypes
import os
import queue
import threading
import time
from datetime import timedelta

import torch
import torch.distributed as dist

from standin import cuda, gpu_identity
from standin.library import library

POLL_INTERVAL_S = 0.001
DATA_TAG, HANDSHAKE_TAG, UNUSED_TAG = range(3)

libc = ctypes.CDLL(None)
libc.getenv.restype = ctypes.c_char_p


class Batch:
    """Stand for the `Work` of coalesced sends and receives."""

    def __init__(self, communicator, operations, device):
        self.communicator = communicator
        self.operations = operations
        self.created_at = time.monotonic()
        self.starts_at = self.created_at + library.standin_get_busy(device.index)
        self.end = torch.cuda.Event()
        self.is_finished = False

    @property
    def has_ended(self):
        return self.is_finished or self.communicator.is_aborted

    def block_current_stream(self):
        stream = torch.cuda.current_stream()
        cuda.awaited_batches[stream.device_index, stream.stream_id] = self

    def wait(self, timeout=None):
        """Wait for the GPU, but as in torch only with a timeout or without a watchdog.

        A batch that an abort has ended raises nothing, although its tensors have not moved.
        """
        communicator = self.communicator
        if timeout is None and communicator.has_watchdog:
            return True
        limit_s = (timeout or communicator.timeout).total_seconds()
        while not self.has_ended:
            error = communicator.error
            if error is None and time.monotonic() - self.created_at > limit_s:
                error = f"Work ran for {limit_s} seconds before timing out."
            if error is not None:
                communicator.abort()
                raise dist.DistBackendError(error)
            time.sleep(POLL_INTERVAL_S)
        if self.is_finished:
            self.end.synchronize()
        return True


class NonblockingGroup:
    """The methods of `ProcessGroupNCCL` for batches of sends and receives."""

    def __init__(self, store, rank, size, options):
        self.timeout = options._timeout
        # torch reads the C library's environment, and only here.
        self.has_watchdog = libc.getenv(b"TORCH_NCCL_BLOCKING_WAIT") != b"1"
        self.error = None
        self.is_aborted = False
        self._store = store
        self._rank = rank
        self._size = size
        self._device = None
        self._stream = None
        self._gloo = None
        self._carrier = None
        self._lock = threading.Lock()
        self._is_connected = False
        self._open_batch = None
        self._connections = set()
        self._batches = queue.SimpleQueue()
        self._gpu_has_stopped = threading.Event()

    def eager_connect_single_device(self, device):
        """Pass the unique id through the store, and go on connecting in the background."""
        self._device = device
        self._stream = torch.cuda.Stream(device)
        if self._rank == 0:
            self._store.set("0", os.urandom(128))
        else:
            self._store.get("0")
        _thread.start_new_thread(self._run_gpu, ())

    def _comm_ptr(self):
        self._raise_if_broken()
        return id(self)

    def _start_coalescing(self):
        self._open_batch = []

    def send(self, tensors, peer, tag):
        self._add_operation("send", tensors, peer)

    def recv(self, tensors, peer, tag):
        self._add_operation("recv", tensors, peer)

    def _end_coalescing(self):
        """Queue the batch. As in NCCL, a first message waits here until its peer posts it too."""
        batch = Batch(self, self._open_batch, self._device)
        self._open_batch = None
        with self._lock:
            if not self.is_aborted:
                self._queue_on_stream(batch)
        self._batches.put(batch)
        while self._list_missing_connections(batch):
            self._raise_if_broken()
            time.sleep(POLL_INTERVAL_S)
        return batch

    def abort(self):
        """End all batches. This waits for an operation that waits for the connection."""
        with self._lock:
            gloo = self._gloo
            if gloo is not None:
                for peer in set(range(self._size)) - {self._rank}:
                    with contextlib.suppress(RuntimeError):
                        unused = gloo.recv([torch.empty(1)], peer, UNUSED_TAG)
                        unused.wait(timedelta(milliseconds=1))
            if self._stream is not None:
                library.standin_finish_stream(self._device.index, self._stream.stream_id)
            self.is_aborted = True
        self._batches.put(None)
        self._gpu_has_stopped.wait(0.1)

    def _add_operation(self, kind, tensors, peer):
        (tensor,) = tensors
        if not tensor.is_cuda:
            raise ValueError("Tensors must be CUDA and dense")
        if tensor.device != self._device:
            raise RuntimeError("Parent communicator missing in eager initialization mode.")
        if self._open_batch is None:
            raise NotImplementedError("the stand-in has only coalesced sends and receives")
        with self._lock:
            while not self._is_connected:
                self._raise_if_broken()
                time.sleep(POLL_INTERVAL_S)
            self._raise_if_broken()
        self._open_batch.append((kind, tensor, peer))

    def _queue_on_stream(self, batch):
        """Note the batch's accesses after the current stream's work, and copy what stays here."""
        self._stream.wait_stream(torch.cuda.current_stream(self._device))
        own_tensors = {"send": [], "recv": []}
        with torch.cuda.stream(self._stream):
            for kind, tensor, peer in batch.operations:
                library.standin_note_access(tensor._cdata, kind == "recv")
                tensor.record_stream(self._stream)
                if peer == self._rank:
                    own_tensors[kind].append(tensor)
            for sent, received in zip(own_tensors["send"], own_tensors["recv"], strict=True):
                received.copy_(sent)
        batch.end.record(self._stream)

    def _raise_if_broken(self):
        if self.is_aborted:
            raise dist.DistBackendError(f"NCCL communicator was aborted on rank {self._rank}.")
        if self.error is not None:
            raise dist.DistBackendError(self.error)

    def _list_missing_connections(self, batch):
        needed = {(kind, peer) for kind, _, peer in batch.operations if peer != self._rank}
        return needed - self._connections

    # -- the thread that plays NCCL's own threads and the GPU -------------------------------------

    def _run_gpu(self):
        try:
            self._connect()
            while self._run_batch(self._batches.get()):
                pass
        except Exception as error:
            self.error = f"NCCL error: {error}"
            if self.has_watchdog and self._is_connected:
                os.write(2, b"To avoid data inconsistency, we are taking the process down.\n")
                os.abort()
        finally:
            while not self._batches.empty():
                self._batches.get()
            self._carrier = None
            self._gloo = None
            self._gpu_has_stopped.set()

    def _connect(self):
        if os.environ.get("NCCL_STANDIN_HANG") == "1":
            library.standin_hang()
        store = dist.PrefixStore("standin", self._store)
        gpu_identity.publish(store, self._rank, self._device.index)
        gpu_identity.refuse_duplicates(store, range(self._size))

        # NCCL has no time limit. This one only lets the thread end when it is left behind.
        self._gloo = dist.ProcessGroupGloo(store, self._rank, self._size, 2 * self.timeout)
        # The library gives gloo CPU aliases of CUDA tensors only on the way through a group.
        self._carrier = dist.ProcessGroup(store, self._rank, self._size)
        self._carrier._register_backend(
            torch.device("cuda"), dist.ProcessGroup.BackendType.GLOO, self._gloo
        )
        self._is_connected = True

    def _run_batch(self, batch):
        """Move the tensors of `batch`. Return False when the communicator is aborted."""
        if self.is_aborted:
            return False
        missing = self._list_missing_connections(batch)
        handshakes = [
            getattr(self._gloo, kind)([torch.zeros(1)], peer, HANDSHAKE_TAG)
            for kind, peer in missing
        ]
        for handshake in handshakes:
            handshake.wait()
        self._connections |= missing

        # A wait for an event would count as one of the host, and so hide races.
        time.sleep(max(0, batch.starts_at - time.monotonic()))
        works = [
            getattr(self._carrier, kind)([tensor], peer, DATA_TAG)
            for kind, tensor, peer in batch.operations
            if peer != self._rank
        ]
        for work in works:
            work.wait()
        batch.is_finished = True
        return True
