"""Stand for NCCL's non-blocking communicator, in place of the runtime's `nccl_library`.

A thread plays the GPU: it runs the posted batches in their order, over gloo. For the order of
streams, a batch reads and writes its tensors on the stream that it was given.
"""

import _thread
import contextlib
import itertools
import os
import queue
import shutil
import sys
import threading
import time
import uuid
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from standin import cuda, gpu_identity
from standin.library import library

POLL_INTERVAL_S = 0.001
LONGEST_TIMEOUT_S = 3600
DATA_TAG, HANDSHAKE_TAG, UNUSED_TAG = range(3)
# Beside the compiled library, since all test hosts see that folder.
GROUPS_FOLDER = Path(library._name).with_name("groups")

# These lie beyond the ids of torch's pool.
stream_ids = itertools.count(1000)


def create_stream(device):
    _, device_index, device_type = cuda.identify_current_stream(device.index)
    return torch.cuda.Stream(
        stream_id=next(stream_ids), device_index=device_index, device_type=device_type
    )


def make_unique_id():
    name = uuid.uuid4().hex
    (GROUPS_FOLDER / name).mkdir(parents=True)
    return name.encode()


class FolderStore(dist.Store):
    """Stand for NCCL's bootstrap. Unlike in torch's `FileStore`, an abort ends the waits."""

    def __init__(self, folder, aborted):
        super().__init__()
        self._folder = folder
        self._aborted = aborted

    def set(self, key, value):
        unfinished = self._folder / uuid.uuid4().hex
        unfinished.write_bytes(value)
        unfinished.rename(self._folder / key.encode().hex())

    def get(self, key):
        while not self._aborted.is_set():
            with contextlib.suppress(FileNotFoundError):
                return (self._folder / key.encode().hex()).read_bytes()
            time.sleep(5 * POLL_INTERVAL_S)
        raise RuntimeError("the communicator was aborted")

    def wait(self, keys, timeout=None):
        for key in keys:
            self.get(key)


class Batch:
    """The messages of one kernel."""

    def __init__(self, communicator, messages, device):
        self.communicator = communicator
        self.messages = [message for message in messages if message.rank != communicator.rank]
        self.links = {(rank, is_send) for rank, _, is_send in self.messages}
        self.starts_at = time.monotonic() + library.standin_get_busy(device)
        self.is_finished = False

    @property
    def has_ended(self):
        """An abort also ends a kernel, although its tensors have not moved."""
        return self.is_finished or self.communicator.aborted.is_set()


class NcclCommunicator:
    def __init__(self, unique_id, rank, size, max_channels):
        self.rank = rank
        self.aborted = threading.Event()
        self._size = size
        self._device = torch.cuda.current_device()
        self._folder = GROUPS_FOLDER / unique_id.decode()
        self._store = FolderStore(self._folder, self.aborted)
        # NCCL has no time limit. But only a limit ends gloo's wait for a message that had half
        # arrived at an abort, so derive one from that of the calling backend.
        backend = sys._getframe(1).f_locals.get("self")
        timeout_s = min(getattr(backend, "_timeout_s", LONGEST_TIMEOUT_S), LONGEST_TIMEOUT_S)
        self._gloo_timeout = timedelta(seconds=2 * timeout_s)
        self._gloo = None
        self._carrier = None
        self._error = None
        self._is_connected = False
        self._needed_links = set()
        self._links = set()
        self._streams = {}
        self._batches = queue.SimpleQueue()
        self._gpu_has_stopped = threading.Event()
        _thread.start_new_thread(self._run_gpu, ())

    def is_idle(self):
        """As in NCCL, a link's first message is launched only when both ends have posted it."""
        assert not self.aborted.is_set(), "NCCL has freed this communicator"
        if self._error is not None:
            raise RuntimeError(self._error)
        return self._is_connected and self._needed_links <= self._links

    def post(self, messages, stream):
        assert self.is_idle(), "NCCL refuses a call while the one before is in progress"
        own_tensors = {True: [], False: []}
        with torch.cuda.stream(stream):
            for rank, tensor, is_send in messages:
                assert tensor.device == torch.device("cuda", self._device)
                library.standin_note_access(tensor._cdata, not is_send)
                if rank == self.rank:
                    own_tensors[is_send].append(tensor)
            for sent, received in zip(own_tensors[True], own_tensors[False], strict=True):
                received.copy_(sent)

        batch = Batch(self, messages, self._device)
        cuda.awaited_batches[stream.device_index, stream.stream_id] = batch
        self._streams[stream.stream_id] = stream
        self._needed_links |= batch.links
        self._batches.put(batch)

    def abort(self):
        gloo = self._gloo
        if gloo is not None:
            for peer in set(range(self._size)) - {self.rank}:
                with contextlib.suppress(RuntimeError):
                    unused = gloo.recv([torch.empty(1)], peer, UNUSED_TAG)
                    unused.wait(timedelta(milliseconds=1))
        for stream_id in self._streams:
            library.standin_finish_stream(self._device, stream_id)
        self.aborted.set()
        self._batches.put(None)
        self._gpu_has_stopped.wait(0.1)
        # After a failure, the others may still need the keys to come to the same error.
        if self.rank == 0 and self._is_connected:
            shutil.rmtree(self._folder, ignore_errors=True)

    # -- the thread that plays NCCL's own threads and the GPU -------------------------------------

    def _run_gpu(self):
        try:
            self._connect()
            while self._run_batch(self._batches.get()):
                pass
        except Exception as error:
            self._error = f"NCCL error: {error}"
        finally:
            while not self._batches.empty():
                self._batches.get()
            self._carrier = None
            self._gloo = None
            self._gpu_has_stopped.set()

    def _connect(self):
        # A single rank needs no network.
        if os.environ.get("NCCL_STANDIN_HANG") == "1" and self._size > 1:
            library.standin_hang()
        store = dist.PrefixStore("standin", self._store)
        gpu_identity.publish(store, self.rank, self._device)
        gpu_identity.refuse_duplicates(store, range(self._size))

        self._gloo = dist.ProcessGroupGloo(store, self.rank, self._size, self._gloo_timeout)
        # The library gives gloo CPU aliases of CUDA tensors only on the way through a group.
        self._carrier = dist.ProcessGroup(store, self.rank, self._size)
        self._carrier._register_backend(
            torch.device("cuda"), dist.ProcessGroup.BackendType.GLOO, self._gloo
        )
        self._is_connected = True

    def _run_batch(self, batch):
        """Move the tensors of `batch`. Return False when the communicator is aborted."""
        if self.aborted.is_set():
            return False
        new_links = batch.links - self._links
        handshakes = []
        for rank, is_send in new_links:
            begin = self._gloo.send if is_send else self._gloo.recv
            handshakes.append(begin([torch.zeros(1)], rank, HANDSHAKE_TAG))
        for handshake in handshakes:
            handshake.wait()
        self._links = self._links | new_links

        # A wait for an event would count as one of the host, and so hide races.
        time.sleep(max(0, batch.starts_at - time.monotonic()))
        works = []
        for rank, tensor, is_send in batch.messages:
            begin = self._carrier.send if is_send else self._carrier.recv
            works.append(begin([tensor], rank, DATA_TAG))
        for work in works:
            work.wait()
        batch.messages = []
        batch.is_finished = True
        return True


def install(nccl_library):
    nccl_library.find_release = lambda: "2.29.0"
    nccl_library.make_unique_id = make_unique_id
    nccl_library.create_stream = create_stream
    nccl_library.NcclCommunicator = NcclCommunicator
